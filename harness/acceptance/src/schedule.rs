//! Decides which acceptance tests run at the same time, and isolates them from each other.
//!
//! Most tests wait for timeouts and elections, so several share a core. Each gets network and mount namespaces of its
//! own, which gives it every port and hides its mounts. Without namespaces the tests run one after the other.

use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use polyfs_processes::{self as process, Echo};

/// Tests that run first, alone and in the host's namespaces: they call cargo, or they bound a short time.
pub(crate) const EXCLUSIVE: &[&str] = &[
    "build-clean",
    "cargo-install",
    "controller-large",
    "up-start",
    "fault-quick",
];

/// Tests that keep a core or the disk busy. One runs at a time, and two once no waiting test is left to start.
pub(crate) const BUSY: &[&str] = &[
    "console",
    "db-postgres",
    "suite-pjdfstest",
    "cluster-contended",
    "kernel-page-cache",
    "kernel-coherence",
    "kernel-cache-races",
    "kernel-hidden-callers",
    "fault-kill",
    "kubernetes-single",
    "live-postgres",
    "jepsen-kill",
    "jepsen-halves",
    "jepsen-clients",
    "jepsen-exerciser",
];

/// How many tests run at a time by default.
pub(crate) const JOBS: usize = 4;

fn in_namespaces(program: &str) -> Command {
    let mut command = process::command("unshare");
    command.args(["--mount", "--net", "sh", "-c"]);
    command.args([r#"ip link set lo up && exec "$@""#, "sh", program]);
    command
}

/// Whether this user can create the namespaces.
pub(crate) fn can_isolate() -> bool {
    static POSSIBLE: OnceLock<bool> = OnceLock::new();
    *POSSIBLE.get_or_init(|| {
        let limit = Duration::from_secs(30);
        process::run(&mut in_namespaces("true"), limit, Echo::Hide).is_ok_and(|end| end.success())
    })
}

/// The command that starts `program` for the test `id`.
pub(crate) fn command(id: &str, program: &str) -> Command {
    if can_isolate() && !EXCLUSIVE.contains(&id) {
        in_namespaces(program)
    } else {
        process::command(program)
    }
}

/// Indexes of tests that several threads take in order.
#[derive(Default)]
struct Queue {
    tests: Vec<usize>,
    next: AtomicUsize,
}

impl Queue {
    fn drain(&self, run: &impl Fn(usize)) {
        while let Some(index) = self.tests.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            run(*index);
        }
    }
}

/// Calls `test` with the index of each of `ids`, at most `jobs` at a time. The results are in the order of `ids`.
pub(crate) fn run<T: Send + Sync>(
    ids: &[&str],
    jobs: usize,
    test: impl Fn(usize) -> T + Sync,
) -> Vec<T> {
    let [mut exclusive, mut busy, mut waiting]: [Queue; 3] = Default::default();
    for (index, id) in ids.iter().enumerate() {
        let queue = if jobs <= 1 || EXCLUSIVE.contains(id) {
            &mut exclusive
        } else if BUSY.contains(id) {
            &mut busy
        } else {
            &mut waiting
        };
        queue.tests.push(index);
    }
    let results: Vec<OnceLock<T>> = ids.iter().map(|_| OnceLock::new()).collect();
    let run = |index: usize| {
        results[index].get_or_init(|| test(index));
    };
    exclusive.drain(&run);
    std::thread::scope(|scope| {
        for _ in 2..jobs {
            scope.spawn(|| waiting.drain(&run));
        }
        scope.spawn(|| {
            waiting.drain(&run);
            busy.drain(&run);
        });
        busy.drain(&run);
        waiting.drain(&run);
    });
    let results = results.into_iter().map(OnceLock::into_inner);
    results
        .map(|result| result.expect("every queue was drained"))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn an_exclusive_test_runs_first_and_the_others_together() {
        let (started, together) = (AtomicUsize::new(0), Barrier::new(3));
        let results = run(&["waits", BUSY[0], EXCLUSIVE[0], "waits-too"], 3, |index| {
            let is_first = started.fetch_add(1, Ordering::SeqCst) == 0;
            if index != 2 {
                together.wait();
            }
            (index, is_first)
        });
        assert_eq!(results, [(0, false), (1, false), (2, true), (3, false)]);
    }

    #[test]
    fn the_listed_tests_exist() {
        for id in EXCLUSIVE.iter().chain(BUSY) {
            assert!(crate::cases::find(id).is_some(), "{id}");
        }
    }
}
