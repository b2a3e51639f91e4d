//! Mirror locks under delays, duplicates, crashes and failovers, and the reported lag.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::*;

fn at(millis: u64) -> Now {
    let elapsed = Duration::from_millis(millis);
    Now {
        mono: Instant(0) + elapsed,
        wall: Timestamp::default() + elapsed,
    }
}

fn update(target: &str, (runner, action): (RunnerId, LockAction)) -> MirrorUpdate {
    MirrorUpdate {
        key: MirrorKey {
            volume: "v".into(),
            target: target.into(),
        },
        runner,
        action,
        report: MirrorReport {
            mode: MirrorMode::OneWay,
            host: "h".into(),
            identity: Some(7),
            pending: 0,
            skipped: 0,
            error: None,
        },
        lag_ms: Some(200),
    }
}

struct Master {
    table: MirrorTable,
    locks: MirrorLocks,
    entries: usize,
}

impl Master {
    fn new() -> Self {
        Self {
            table: MirrorTable::new(),
            locks: MirrorLocks::new(at(0)),
            entries: 0,
        }
    }

    fn call(&mut self, second: u64, request: &MirrorRequest) -> MirrorReply {
        loop {
            match self.locks.decide(at(second * 1000), &self.table, request) {
                Decision::Respond(reply) => return reply,
                Decision::Propose(entry) => assert_eq!(apply(&mut self.table, entry), Reply::Done),
            }
            self.entries += 1;
        }
    }

    fn accepts(
        &mut self,
        second: u64,
        (local_lock, serial): (u128, u64),
        action: LockAction,
    ) -> bool {
        let update = update("t", (RunnerId { local_lock, serial }, action));
        self.call(second, &MirrorRequest::Update(update)) == MirrorReply::Done
    }

    fn status(&self, second: u64) -> (bool, Option<u64>) {
        let info = self
            .locks
            .describe(at(second * 1000), self.table.first_key_value().unwrap());
        (info.is_running, info.lag_ms)
    }
}

#[test]
fn only_a_local_successor_takes_an_unexpired_lock() {
    let mut master = Master::new();
    assert!(master.accepts(1, (1, 1), LockAction::Acquire));
    assert!(master.accepts(2, (1, 2), LockAction::Acquire));
    assert!(!master.accepts(3, (1, 1), LockAction::Acquire));
    assert!(master.accepts(3, (1, 1), LockAction::Release));
    assert!(!master.accepts(11, (2, 1), LockAction::Acquire));
    assert!(master.accepts(12, (2, 1), LockAction::Acquire));
    assert!(!master.accepts(12, (1, 2), LockAction::Renew));
}

#[test]
fn a_dead_runners_lag_grows_until_it_is_forgotten() {
    let mut master = Master::new();
    assert!(master.accepts(1, (1, 1), LockAction::Acquire));
    assert!((2..=100).all(|second| master.accepts(second, (1, 1), LockAction::Renew)));
    assert_eq!((master.entries, master.status(101)), (2, (true, Some(200))));
    let forget = MirrorRequest::Forget(master.table.keys().next().unwrap().clone());
    assert!(matches!(master.call(101, &forget), MirrorReply::Locked(_)));
    assert_eq!(master.status(200), (false, Some(100_200)));
    master.locks = MirrorLocks::new(at(200_000));
    assert_eq!(master.status(261), (false, Some(200_200)));
    assert_eq!(master.call(261, &forget), MirrorReply::Done);
    assert!(master.table.is_empty());
}

#[test]
fn one_runner_holds_a_lock_under_faults() {
    let takeovers: usize = polyfs_seeds::wanted(0..40).map(simulate).sum();
    assert!(takeovers > 0);
}

/// Three runners compete, one under another name for the target. Returns the number of takeovers.
fn simulate(seed: u64) -> usize {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut one_in = |n: u64| rng.next_u64().is_multiple_of(n);
    let mut master = Master::new();
    let mut tenures = [0, 1, 2].map(|id| Tenure::new(id, Instant(0)));
    let mut partitioned = [false; 3];
    let (mut requests, mut replies, mut log) = (Vec::new(), Vec::new(), VecDeque::new());
    let mut holders = Vec::new();
    for now in (1..2000).map(|step| at(step * 250)) {
        for (index, tenure) in tenures.iter_mut().enumerate() {
            let target = ["t", "t", "alias"][index];
            partitioned[index] ^= one_in(60);
            if tenure.is_over(now.mono) || one_in(200) {
                if one_in(4) && !partitioned[index] {
                    requests.push((now.mono, update(target, (tenure.id, LockAction::Release))));
                }
                *tenure = Tenure::new(tenure.id.local_lock, now.mono);
            } else if one_in(4) && !partitioned[index] {
                requests.push((now.mono, update(target, tenure.request())));
            }
        }
        if one_in(150) {
            log.clear();
            master.locks = MirrorLocks::new(now);
        }
        while one_in(2)
            && let Some((entry, request)) = log.pop_front()
        {
            apply(&mut master.table, entry);
            requests.push(request);
        }
        let arrived: Vec<_> = requests.extract_if(.., |_| one_in(3)).collect();
        for (sent, update) in arrived {
            if one_in(10) {
                requests.push((sent, update.clone()));
            }
            match master
                .locks
                .decide(now, &master.table, &MirrorRequest::Update(update.clone()))
            {
                Decision::Respond(reply) => replies.push((sent, update.runner, reply)),
                Decision::Propose(entry) => log.push_back((entry, (sent, update))),
            }
        }
        for (sent, runner, reply) in replies.extract_if(.., |_| one_in(8)) {
            if let Some(tenure) = tenures.iter_mut().find(|it| it.id == runner) {
                tenure.on_reply(now.mono, sent, &reply);
            }
        }
        let mut held = tenures.iter().filter(|it| it.is_held(now.mono));
        holders.extend(held.next().map(|it| it.id.local_lock));
        assert!(
            held.next().is_none(),
            "seed {seed}: two runners hold the lock"
        );
    }
    holders.dedup();
    holders.len().saturating_sub(1)
}
