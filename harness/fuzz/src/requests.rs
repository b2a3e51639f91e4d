//! Fuzzes requests to a region, including those that no mount would send. The leader must respond or refuse, and never
//! log an entry that would stop every replica.
//!
//! There is one region of each kind, alone in its cluster. Each request of an input has a two-byte header length, a
//! two-byte payload length, the header and the payload. Requests between nodes are left out, because nodes all run the
//! same code.

use std::collections::VecDeque;

use bytes::Bytes;
use polyfs_region::leader::port::{Asker, Input, Output};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::{self as region, audit, query};
use polyfs_schema::codec;
use polyfs_schema::ids::{GroupId, SessionId};
use polyfs_schema::kv::KvRead;
use polyfs_schema::request::{Answer, Request, RequestBody};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::txn::TxnReply;

/// Time between two requests.
const STEP_MILLIS: u32 = 50;
/// The most leader inputs that one may cause.
const INPUTS_MAX: usize = 1000;

pub(crate) fn run(mut input: &[u8]) {
    let mut regions: Vec<Region> = crate::play(&[])
        .states()
        .map(|(group, replicas)| Region::new(group, replicas[0].clone()))
        .collect();
    let mut number = 0;
    while let Some(([a, b, c, d], rest)) = input.split_first_chunk::<4>() {
        let header = usize::from(u16::from_le_bytes([*a, *b])).min(rest.len());
        let (header, rest) = rest.split_at(header);
        let payload = usize::from(u16::from_le_bytes([*c, *d])).min(rest.len());
        let (payload, rest) = rest.split_at(payload);
        input = rest;
        number += 1;
        let Ok(request) = codec::decode::<Request>("request", header) else {
            continue;
        };
        let group = request.header.group;
        if let Some(region) = regions.iter_mut().find(|region| region.group == group)
            && !matches!(request.body, RequestBody::Txn(_))
        {
            let payload = Bytes::copy_from_slice(payload);
            region.send(at(number), request, payload);
        }
    }
    let states: Vec<&dyn KvRead> = regions
        .iter()
        .map(|region| &region.state as &dyn KvRead)
        .collect();
    // A mount that lies about its lookups may leave inconsistent names. The audit reports those, and must not fail.
    audit::meta(&states).expect("memory does not fail");
}

/// The time of a request.
fn at(number: u32) -> Now {
    let millis = number * STEP_MILLIS;
    Now {
        mono: Instant(u64::from(millis) * 1_000_000),
        wall: Timestamp {
            seconds: 1_000_000 + i64::from(millis / 1000),
            nanos: millis % 1000 * 1_000_000,
        },
    }
}

struct Region {
    group: GroupId,
    state: MemKv,
    leader: Leader,
}

impl Region {
    fn new(group: GroupId, mut state: MemKv) -> Self {
        let level = polyfs_schema::level::Levels::BUILD.newest;
        region::raise_level(&mut state, level).expect("memory does not fail");
        let config = Config {
            group,
            term: 1,
            vacancy: core::time::Duration::ZERO,
            requests_max: 1000,
        };
        let leader = Leader::new(config, 7, at(0), &state).expect("memory does not fail");
        Self {
            group,
            state,
            leader,
        }
    }

    fn send(&mut self, now: Now, request: Request, payload: Bytes) {
        if self
            .leader
            .poll_timeout()
            .is_some_and(|(at, _)| at <= now.mono)
        {
            self.drive(now, Input::Tick);
        }
        let asker = Asker(now.mono.0);
        let request = Input::Request {
            asker,
            request,
            payload,
        };
        self.drive(now, request);
    }

    /// Passes an input to the leader, and then all inputs that result from it.
    fn drive(&mut self, now: Now, input: Input) {
        let mut inputs = VecDeque::from([input]);
        for _ in 0..INPUTS_MAX {
            let Some(input) = inputs.pop_front() else {
                return;
            };
            let taken = self.leader.handle_input(now, &self.state, input);
            taken.expect("memory does not fail");
            while let Some(output) = self.leader.poll_output() {
                inputs.extend(self.execute(output));
            }
            while let Some((token, _)) = self.leader.poll_source_read() {
                let bytes = Some(vec![1].into());
                inputs.push_back(Input::SourceRead { token, bytes });
            }
        }
        panic!("one input never comes to its end: {inputs:?}");
    }

    /// Executes an output, and returns the resulting input. There is no other region to query.
    fn execute(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Propose {
                token,
                command,
                payload,
            } => {
                let applied = region::apply(&mut self.state, &command, &payload);
                let applied = applied.expect("memory does not fail");
                Some(Input::Applied { token, applied })
            }
            Output::ReadIndex { token } => Some(Input::ReadReady { token }),
            Output::AskTxn { token, .. } => Some(Input::TxnAnswer {
                token,
                answer: None,
            }),
            Output::AskQuery { token, query, .. } => {
                let found = query::meta(&self.state, &query, &[], SessionId::CLUSTER);
                let found = found.expect("memory does not fail").ok();
                let answer = found.map(|reply| Answer::Meta(Ok(reply)));
                Some(Input::QueryAnswer { token, answer })
            }
            Output::DeleteChunks { token, .. } => Some(Input::TxnAnswer {
                token,
                answer: Some(TxnReply::Finished),
            }),
            Output::Answer { .. }
            | Output::Renewed { .. }
            | Output::AskOpen { .. }
            | Output::Recall { .. } => None,
        }
    }
}
