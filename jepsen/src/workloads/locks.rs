//! A counter in a file, guarded by locks of a second file: whoever holds the lock is alone with the counter.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload};
use crate::client::{Client, UPDATE};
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
const COUNTER: &str = "counter";
const BYTES: u32 = 8;

struct Locks;

fn prepare(client: &mut Client) {
    for name in [LOCK, COUNTER] {
        if let Some(Ok(file)) = client.create(client.root, name) {
            client.write(file, Some(0), vec![0; BYTES as usize]);
            client.close(file);
        }
    }
}

/// No two clients raised the counter to the same number, and no lock has outlived its mount.
fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    client.read_back(client.root);
    let counter = client.find(client.root, COUNTER);
    let mut wrong = counter.map_or_else(Vec::new, |ino| counter::raised_twice(noted, ino));
    let most = gaps::bound(Reach::Mount);
    if !comes_free(client, most) {
        wrong.push(format!("the lock is still held {most:?} after all is over"));
    }
    wrong
}

fn comes_free(client: &mut Client, within: Duration) -> bool {
    let began = Instant::now();
    while began.elapsed() < within {
        if client
            .file(LOCK, UPDATE)
            .is_some_and(|lock| client.lock(lock))
        {
            return true;
        }
        client.rest(Duration::from_millis(50));
    }
    false
}

impl Work for Locks {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let (Some(lock), Some(counter)) = (client.file(LOCK, UPDATE), client.file(COUNTER, UPDATE))
        else {
            return;
        };
        if client.number % 2 == 1 {
            client.use_flock();
        }
        if !client.lock(lock) {
            // Lost locks shut a descriptor out for good (docs/semantics.md): a new one can lock again.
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
        client.unlock(lock);
        if !raised {
            client.leave(LOCK);
            client.leave(COUNTER);
        }
    }
}
