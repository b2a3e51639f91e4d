//! The rules of catch-up by difference: which keys and pages a leader must send (P5).

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::catch_up::{Fingerprint, KeyListing};
use polyfs_schema::ids::GroupId;
use polyfs_schema::old_pages::PageMask;

/// The stamp that a log entry leaves on the chunks that it changes.
///
/// Page checksums alone cannot tell versions apart: all pages that end in their own CRC-32C have the same one. The group
/// is included because the log of a split's child starts again at index 1.
#[must_use]
pub fn stamp(group: GroupId, index: u64) -> u64 {
    group.0.rotate_left(40) ^ index
}

/// What a follower must change in a range of keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference<'a> {
    /// The keys that it lacks.
    pub missing: Vec<&'a [u8]>,
    /// The keys whose content may differ.
    pub changed: Vec<&'a [u8]>,
    /// The keys that the leader no longer has.
    pub deleted: Vec<&'a [u8]>,
}

/// Compares the leader's listing with the follower's listing of that range, as far as the latter reaches.
#[must_use]
pub fn difference<'a>(leader: &'a KeyListing, follower: &'a KeyListing) -> Difference<'a> {
    let mut held = SortedMap::new();
    for (key, fingerprint) in &follower.items {
        held.insert(&key[..], fingerprint);
    }
    let mut found = Difference::default();
    for (key, fingerprint) in &leader.items {
        if follower.rest.as_ref().is_some_and(|rest| key >= rest) {
            break;
        }
        match held.remove(&key[..]) {
            None => found.missing.push(&key[..]),
            Some(other) if other != fingerprint => found.changed.push(&key[..]),
            Some(_) => {}
        }
    }
    found.deleted.extend(held.into_keys());
    found
}

/// The pages of a chunk that need not be sent. Both lists are in page order.
#[must_use]
pub fn equal_pages(leader: &[(u16, Fingerprint)], follower: &[(u16, Fingerprint)]) -> PageMask {
    let mut equal = PageMask::NONE;
    for (page, hash) in leader {
        let found = follower.binary_search_by_key(page, |it| it.0);
        if found.is_ok_and(|at| follower[at].1 == *hash) {
            equal = equal.with(PageMask::single(*page));
        }
    }
    equal
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(items: &[(&'static str, u8)], rest: Option<&'static str>) -> KeyListing {
        let items = items.iter();
        KeyListing {
            items: (items.map(|(key, value)| ((*key).into(), Fingerprint::of(&[*value]))))
                .collect(),
            rest: rest.map(Into::into),
        }
    }

    #[test]
    fn keys_beyond_the_followers_listing_are_left_for_the_next_range() {
        let leader = listing(&[("a", 1), ("b", 1), ("d", 1), ("e", 1)], None);
        for (rest, missing) in [(None, &b"de"[..]), (Some("e"), b"d"), (Some("d"), b"")] {
            let follower = listing(&[("a", 1), ("b", 2), ("c", 1)], rest);
            let found = difference(&leader, &follower);
            assert_eq!(found.missing.concat(), missing);
            assert_eq!(found.changed.concat(), b"b");
            assert_eq!(found.deleted.concat(), b"c");
        }
    }

    #[test]
    fn a_page_is_kept_only_with_the_same_number_and_content() {
        let [one, two] = [1, 2].map(|byte| Fingerprint::of(&[byte]));
        let leader = [(0, one), (1, one), (255, two)];
        let follower = [(1, two), (2, one), (255, two)];
        assert_eq!(equal_pages(&leader, &follower), PageMask::single(255));
    }
}
