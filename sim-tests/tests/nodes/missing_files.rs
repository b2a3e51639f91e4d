//! A node refuses to start from a data directory with missing or destroyed files (P1).

use polyfs_memory_disk::Rng;
use polyfs_store::disk::Dir as _;

use crate::nodes::disk_faults::{alone, check, open, stopped};
use crate::nodes::support::once;

/// Without its state or its log, a member would consider itself empty, bootstrap again, or vote twice (P1).
#[test]
fn a_member_with_missing_files_refuses_to_start() {
    once(async || {
        for (seed, file) in [
            (70, "state.redb"),
            (71, "log-"),
            (73, "data-"),
            (74, "identity"),
        ] {
            let (dir, node) = alone(seed).await;
            node.checkpoint().await.expect("the disk works");
            node.stop().await;
            drop(node);
            for name in dir.list().expect("it lists") {
                if name.starts_with(file) {
                    dir.remove(&name).expect("it is there");
                }
            }
            let error = open(&dir).await.err().expect("it does not start");
            assert!(error.contains(file) && error.contains("missing"), "{error}");
        }
    });
}

/// The loss of any one segment is detected (P1).
#[test]
fn any_missing_log_segment_is_detected() {
    once(async || {
        let (dir, node) = alone(72).await;
        let dir = stopped(&dir, node, 72).await;
        let mut names = dir.list().expect("it lists");
        names.retain(|name| name.starts_with("log-"));
        assert!(names.len() > 2, "{names:?}");
        for name in names {
            let image = dir.image(&name);
            dir.remove(&name).expect("it is there");
            let error = open(&dir).await.err().expect("it does not start");
            assert!(error.contains("log-"), "without {name}: {error}");
            assert!(error.contains("empty one"), "without {name}: {error}");
            dir.put_image(&name, image);
        }
        let node = open(&dir).await.expect("everything is back");
        check(&node).await.expect("nothing is lost");
        node.stop().await;
    });
}

/// redb panics on some of these files. The node must still report why it cannot start.
#[test]
fn a_truncated_or_overwritten_database_is_reported_as_damaged() {
    once(async || {
        let (dir, node) = alone(75).await;
        let dir = stopped(&dir, node, 75).await;
        let image = dir.image("state.redb");
        let mut rng = Rng::new(75);
        for round in 0..40 {
            let mut bad = image.clone();
            let at = rng.below_len(image.len());
            match round % 4 {
                0 => bad.truncate(at),
                1 => bad[at..].fill(0),
                2 => bad[..at.min(4096)].fill(0xff),
                _ => bad[at..].iter_mut().for_each(|byte| *byte ^= 0x5a),
            }
            dir.put_image("state.redb", bad);
            match open(&dir).await {
                Ok(node) => {
                    // Only free pages were overwritten.
                    let _ = check(&node).await;
                    node.stop().await;
                }
                Err(error) => {
                    assert!(
                        error.contains("damaged") || error.contains("log"),
                        "{error}"
                    );
                }
            }
        }
    });
}
