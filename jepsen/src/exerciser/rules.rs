//! The checkers: pure functions from an observation to a violation.

use std::fmt;
use std::ops::{Range, RangeInclusive};

use super::content::{self, Record};

/// A read that overlaps both a truncation and the next append can return zeros on ext4 too, within microseconds.
const ZERO_READS_MAX: usize = 2;

/// A broken rule.
#[derive(Debug)]
pub(super) struct Violation {
    /// The name by which failures are tallied.
    rule: &'static str,
    detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.rule, self.detail)
    }
}

impl std::error::Error for Violation {}

pub(super) type Verdict = Result<(), Violation>;

pub(super) fn violation(rule: &'static str, detail: String) -> Verdict {
    Err(Violation { rule, detail })
}

/// A reported size is one that the file had during the call.
pub(super) fn size(found: usize, sizes: &RangeInclusive<usize>) -> Verdict {
    if sizes.contains(&found) {
        return Ok(());
    }
    let rule = if found < *sizes.start() {
        "size-too-small"
    } else {
        "size-too-large"
    };
    violation(rule, format!("the size is {found}, expected {sizes:?}"))
}

/// A read of `request` that returned `count` bytes fits a size that the file had during the call.
pub(super) fn length(
    request: &Range<usize>,
    count: usize,
    sizes: &RangeInclusive<usize>,
) -> Verdict {
    let end = request.start + count;
    let rule = if end < request.end.min(*sizes.start()) {
        "read-ends-early"
    } else if count > 0 && end > *sizes.end() {
        "read-past-end"
    } else {
        return Ok(());
    };
    violation(
        rule,
        format!("a read of {request:?} ended at {end}, but the size is {sizes:?}"),
    )
}

/// The bytes at `offset` are as expected, except in the ranges that were `changing`. Both slices have one length.
pub(super) fn equal(
    offset: usize,
    found: &[u8],
    expected: &[u8],
    changing: &[Range<usize>],
) -> Verdict {
    if found == expected {
        return Ok(());
    }
    let mut allowed = expected.to_vec();
    let index = |at: usize| at.saturating_sub(offset).min(found.len());
    for range in changing {
        let part = index(range.start)..index(range.end);
        allowed[part.clone()].copy_from_slice(&found[part]);
    }
    if found == allowed {
        return Ok(());
    }
    let wrong = Vec::from_iter((0..found.len()).filter(|&at| found[at] != allowed[at]));
    let rule = if wrong.iter().all(|&at| found[at] == 0) {
        "zeros"
    } else {
        "wrong-bytes"
    };
    let (count, start, end) = (wrong.len(), wrong[0], wrong[wrong.len() - 1] + 1);
    let (range, sample) = (offset + start..offset + end, start..end.min(start + 6));
    let (found, expected) = (&found[sample.clone()], &allowed[sample]);
    violation(
        rule,
        format!("{count} bytes in {range:?} differ: found {found:02x?}, expected {expected:02x?}"),
    )
}

/// Each byte at `offset` belongs to one of `versions`. As on ext4, a read need not be atomic.
pub(super) fn versions(offset: usize, found: &[u8], versions: RangeInclusive<usize>) -> Verdict {
    let range = offset..offset + found.len();
    let mut closest = content::bytes(*versions.start(), &range);
    if versions
        .clone()
        .any(|version| content::bytes(version, &range) == found)
    {
        return Ok(());
    }
    for version in versions.skip(1) {
        for (at, byte) in content::bytes(version, &range).into_iter().enumerate() {
            if found[at] == byte {
                closest[at] = byte;
            }
        }
    }
    equal(offset, found, &closest, &[])
}

/// Appended bytes are not zero, and never change. `seen` is zero where no process has read yet.
pub(super) fn immutable(offset: usize, found: &[u8], seen: &[u8]) -> Verdict {
    if found.contains(&0) {
        let at = offset + found.iter().take_while(|byte| **byte != 0).count();
        return violation("zeros", format!("no process wrote the zero at {at}"));
    }
    if found == seen {
        return Ok(());
    }
    let merged = found
        .iter()
        .zip(seen)
        .map(|(&now, &before)| if before == 0 { now } else { before });
    equal(offset, found, &Vec::from_iter(merged), &[])
}

/// A log that is emptied shows its readers hardly any zeros. `count` reads of the round have returned some.
pub(super) fn zero_reads(count: usize) -> Verdict {
    if count <= ZERO_READS_MAX {
        return Ok(());
    }
    violation("log-zeros", format!("{count} reads have returned zeros"))
}

/// The file consists of whole records, in each writer's order, and has as many of each writer as were acknowledged.
pub(super) fn records(file: &[u8], acknowledged: &[usize]) -> Verdict {
    let (mut at, mut counts) = (0, vec![0; acknowledged.len()]);
    while at < file.len() {
        let (rest, header) = (&file[at..], Record::from_header(&file[at..]));
        let is_whole = |it: &Record| {
            rest.get(..it.length)
                .is_some_and(|bytes| bytes == it.encode())
        };
        let Some(record) = header.filter(is_whole) else {
            return violation(
                "torn-record",
                format!("at {at}, with the header {header:?}"),
            );
        };
        if counts.get(record.writer) != Some(&record.sequence) {
            return violation(
                "record-order",
                format!("{record:?} at {at} follows {counts:?} records"),
            );
        }
        counts[record.writer] += 1;
        at += record.length;
    }
    if counts
        .iter()
        .zip(acknowledged)
        .any(|(found, expected)| found < expected)
    {
        return violation(
            "lost-record",
            format!("found {counts:?} of {acknowledged:?} records"),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verdict: Verdict) -> &'static str {
        verdict.map_or_else(|violation| violation.rule, |()| "ok")
    }

    #[test]
    fn sizes_lie_within_their_bounds() {
        let found = [9, 10, 20, 21].map(|found| rule(size(found, &(10..=20))));
        assert_eq!(found, ["size-too-small", "ok", "ok", "size-too-large"]);
    }

    #[test]
    fn reads_end_at_the_request_or_a_possible_size() {
        let check = |request, count| rule(length(&request, count, &(10..=20)));
        let found = [4, 5, 15, 16].map(|count| check(5..30, count));
        assert_eq!(found, ["read-ends-early", "ok", "ok", "read-past-end"]);
        assert_eq!([check(0..3, 3), check(25..30, 0)], ["ok"; 2]);
    }

    #[test]
    fn only_changing_bytes_may_differ() {
        let check = |found| rule(equal(10, found, b"abcd", &[0..11, 13..99]));
        assert_eq!(check(b"XbcX"), "ok");
        assert_eq!(check(b"aXcd"), "wrong-bytes");
        assert_eq!(check(b"Xb\0d"), "zeros");
    }

    #[test]
    fn reads_may_mix_only_current_versions() {
        let mixed = [
            content::bytes(2, &(7..20_000)),
            content::bytes(3, &(20_000..40_000)),
        ]
        .concat();
        assert_eq!(rule(versions(7, &mixed, 1..=3)), "ok");
        for (offset, allowed) in [(7, 3..=4), (7, 1..=2), (4103, 2..=3)] {
            assert_eq!(rule(versions(offset, &mixed, allowed)), "wrong-bytes");
        }
        assert_eq!(rule(versions(0, &[0; 9], 0..=1)), "ok");
        assert_eq!(rule(versions(0, &[0; 9], 1..=2)), "zeros");
    }

    #[test]
    fn appended_bytes_never_change() {
        let found = [b"ab", b"Xb", b"a\0"].map(|found| rule(immutable(0, found, b"a\0")));
        assert_eq!(found, ["ok", "wrong-bytes", "zeros"]);
    }

    #[test]
    fn records_are_whole_ordered_and_complete() {
        let [a, b, c] = [(0, 0), (1, 0), (0, 1)].map(|(writer, sequence)| {
            Record {
                writer,
                sequence,
                length: 50,
            }
            .encode()
        });
        let check = |parts: &[&[u8]]| rule(records(&parts.concat(), &[2, 1]));
        assert_eq!(check(&[&a, &b, &c]), "ok");
        assert_eq!(check(&[&a, &c]), "lost-record");
        assert_eq!(check(&[&c, &b, &a]), "record-order");
        assert_eq!(check(&[&a, &b, &b, &c]), "record-order");
        assert_eq!(check(&[&a[..30], &b, &a[30..], &c]), "torn-record");
        assert_eq!(check(&[&a, &b, &c[..49]]), "torn-record");
    }
}
