//! Checks that two writers never both write, and that no acknowledged write is lost (P16).
//!
//! Each writer reads the whole volume before its first change. What it sees of the earlier epochs must be final, so the
//! check needs no clock.

use std::collections::BTreeSet;

use super::content::{Content, Record};

/// The time of one mount as the volume's writer.
#[derive(Clone, Debug, Default)]
pub(super) struct Tenure {
    /// The index of its contender.
    pub(super) host: usize,
    /// What it read before its first change. Without that it changed nothing.
    pub(super) first_read: Option<Content>,
    /// The sequence numbers that a successful fsync covered.
    pub(super) acknowledged: Vec<u32>,
    /// Its program has stopped.
    pub(super) has_ended: bool,
}

/// The violations in the tenures, the first of which has epoch 1, given what a new mount shows after all of them.
pub(super) fn violations(tenures: &[Tenure], last: &Content) -> Vec<String> {
    let mut found = Vec::new();
    if let Some([before, after]) = last
        .log
        .array_windows()
        .find(|[before, after]| before >= after)
    {
        found.push(format!(
            "writes are out of order: {after:?} follows {before:?}"
        ));
    }
    let logged: BTreeSet<_> = last.log.iter().copied().collect();
    for (epoch, tenure) in (1..).zip(tenures) {
        let head = last.heads.get(&epoch).copied().unwrap_or(0);
        let mut records = (tenure.acknowledged.iter()).map(|&sequence| Record { epoch, sequence });
        if let Some(lost) = records.find(|it| !logged.contains(it) || it.sequence > head) {
            found.push(format!(
                "an acknowledged write is lost: {lost:?}; its head is {head}"
            ));
        }
        let earlier = before(epoch, last);
        if let Some(seen) = tenure.first_read.as_ref().filter(|it| **it != earlier) {
            found.push(format!(
                "two writers overlap: epoch {epoch} first read {}, but the earlier epochs end with {}",
                summary(seen),
                summary(&earlier)
            ));
        }
    }
    found
}

/// The part of the content that the epochs before this one wrote.
fn before(epoch: u32, content: &Content) -> Content {
    let mut earlier = content.clone();
    earlier.log.retain(|it| it.epoch < epoch);
    earlier.heads.retain(|it, _| *it < epoch);
    earlier
}

fn summary(Content { log, heads }: &Content) -> String {
    format!(
        "{} records up to {:?} and the heads {heads:?}",
        log.len(),
        log.last()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(log: &[(u32, u32)], heads: &[(u32, u32)]) -> Content {
        let record = |&(epoch, sequence)| Record { epoch, sequence };
        Content {
            log: log.iter().map(record).collect(),
            heads: heads.iter().copied().collect(),
        }
    }

    /// The kinds of violations. The first writer synced one record of two, which its successor both saw, and that synced one.
    fn verdict(acknowledged: &[u32], last: &Content) -> Vec<String> {
        let tenure = |first_read, acknowledged: &[u32]| Tenure {
            first_read: Some(first_read),
            acknowledged: acknowledged.to_vec(),
            ..Tenure::default()
        };
        let tenures = [
            tenure(Content::default(), acknowledged),
            tenure(content(&[(1, 1), (1, 2)], &[(1, 2)]), &[1]),
        ];
        let kind = |text: &String| text.split(':').next().unwrap().to_owned();
        violations(&tenures, last).iter().map(kind).collect()
    }

    const OVERLAP: &str = "two writers overlap";
    const LOST: &str = "an acknowledged write is lost";
    const LOG: &[(u32, u32)] = &[(1, 1), (1, 2), (2, 1)];
    const HEADS: &[(u32, u32)] = &[(1, 2), (2, 1)];

    #[test]
    fn a_clean_takeover_passes() {
        assert_eq!(verdict(&[1], &content(LOG, HEADS)), [""; 0]);
    }

    #[test]
    fn a_change_after_the_successors_first_read_fails() {
        let appended = content(&[(1, 1), (1, 2), (1, 3), (2, 1)], HEADS);
        assert_eq!(verdict(&[1], &appended), [OVERLAP]);
        let overwritten = content(LOG, &[(1, 3), (2, 1)]);
        assert_eq!(verdict(&[1], &overwritten), [OVERLAP]);
        let interleaved = content(&[(1, 1), (1, 2), (2, 1), (1, 3)], HEADS);
        assert_eq!(
            verdict(&[1], &interleaved),
            ["writes are out of order", OVERLAP]
        );
    }

    #[test]
    fn a_lost_or_falsely_acknowledged_write_fails() {
        assert_eq!(verdict(&[1], &content(&LOG[..2], HEADS)), [LOST]);
        assert_eq!(verdict(&[1], &content(LOG, &[(1, 2), (2, 0)])), [LOST]);
        assert_eq!(verdict(&[1, 3], &content(LOG, HEADS)), [LOST]);
    }
}
