//! A counter in a file, guarded by locks of a second file: whoever holds the lock is alone with the counter.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload};
use crate::client::{Client, UPDATE};
use crate::descriptors::LockCall;
use crate::log::{Noted, Reach};
use crate::verdict::{counter, gaps};

/// See the module.
pub(super) const LOCKS: Workload = Workload {
    name: "locks",
    about: "a counter read and raised under a lock of another file, by flock and by fcntl",
    prepare,
    work: |_| Box::new(Locks),
    order: Order::ByFile,
    finish,
};

const LOCK: &str = "lock";
/// flock and fcntl locks of one file are independent, so each kind guards its own counter.
const COUNTERS: [(&str, LockCall); 2] = [
    ("counter", LockCall::Fcntl),
    ("flock-counter", LockCall::Flock),
];
const BYTES: u32 = 8;

struct Locks;

fn prepare(client: &mut Client) {
    for name in [LOCK, COUNTERS[0].0, COUNTERS[1].0] {
        if let Some(Ok(file)) = client.create(client.root, name) {
            client.write(file, Some(0), vec![0; BYTES as usize]);
            client.close(file);
        }
    }
}

/// No two clients raised the counter to the same number, and no lock has outlived its mount.
fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    client.read_back(client.root);
    let mut wrong = Vec::new();
    let most = gaps::bound(Reach::Mount);
    for (name, by) in COUNTERS {
        if let Some(ino) = client.find(client.root, name) {
            wrong.extend(counter::raised_twice(noted, ino));
        }
        if !comes_free(client, by, most) {
            wrong.push(format!(
                "the lock is still held {most:?} after all is over ({by:?})"
            ));
        }
    }
    wrong
}

fn comes_free(client: &mut Client, by: LockCall, within: Duration) -> bool {
    let began = Instant::now();
    while began.elapsed() < within {
        if client
            .file(LOCK, UPDATE)
            .is_some_and(|lock| client.lock(lock, by))
        {
            return true;
        }
        client.rest(Duration::from_millis(50));
    }
    false
}

impl Work for Locks {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let (name, by) = COUNTERS[random.random_range(0..COUNTERS.len())];
        let (Some(lock), Some(counter)) = (client.file(LOCK, UPDATE), client.file(name, UPDATE))
        else {
            return;
        };
        if !client.lock(lock, by) {
            // Descriptors come and go while others hold the lock.
            if random.random_ratio(1, 50) {
                client.leave(LOCK);
            }
            return;
        }
        let seen = client.read(counter, 0, BYTES);
        let number =
            seen.and_then(|bytes| Some(u64::from_le_bytes(bytes.as_ref().try_into().ok()?)));
        let raised = number.is_some_and(|number| {
            let next = (number + 1).to_le_bytes();
            client.write(counter, Some(0), next.to_vec()) && client.sync(counter)
        });
        client.unlock(lock, by);
        if !raised {
            client.leave(LOCK);
            client.leave(name);
        }
    }
}
