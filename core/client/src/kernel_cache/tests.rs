//! The races between the kernel's caches and changes, step by step.

use core::time::Duration;

use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use super::DirVersion;
use super::listings::{ENTRIES_MIN, Invalidation, KernelListings, Opening};
use super::names::{BACKOFF, Entry, GrantId, KernelNames, LIFE, LIFE_UNCONFIRMED, Thread};

const DIR: Ino = Ino(1);
const OTHER_DIR: Ino = Ino(2);
const CHILD: Ino = Ino(3);
const CALLER: Thread = Thread(7);
const START: Instant = Instant(0);
const HANDLE: Handle = Handle(1);

fn attr(change: u64) -> Attr {
    Attr {
        change,
        size: ENTRIES_MIN,
        ..Attr::of_removed(DIR, FileKind::Directory)
    }
}

fn entry(dir: Ino) -> Entry {
    (dir, b"a".to_vec())
}

fn look_up(names: &mut KernelNames, now: Instant) -> Option<GrantId> {
    names.begin_lookup(CALLER, DIR, now);
    names.end_lookup(CALLER, Some((b"a", CHILD)), now)
}

fn cached() -> KernelNames {
    let mut names = KernelNames::caching_from(1);
    let id = look_up(&mut names, START).unwrap();
    names.replied(id, START);
    names
}

#[test]
fn only_existing_names_in_frequent_use_are_cached() {
    let mut names = KernelNames::default();
    let granted = [0, 1, 2, 3, 40, 100]
        .map(|ms| look_up(&mut names, START + Duration::from_millis(ms)).is_some());
    assert_eq!(granted, [false, false, false, true, true, false]);
    let mut names = cached();
    names.begin_lookup(CALLER, DIR, START);
    assert_eq!(names.end_lookup(CALLER, None, START), None);
}

#[test]
fn a_change_of_other_names_costs_one_lookup_and_no_wait() {
    let mut names = cached();
    for change in [1, 2] {
        let version = Some(DirVersion::of(&attr(change)));
        let mut check = names.check(DIR, version, START).unwrap();
        assert!(!names.passes(&check, START));
        assert!(names.verify(&mut check, &entry(DIR).1, Some(CHILD)));
        assert!(names.passes(&check, START));
        assert!(names.check(DIR, version, START).is_none());
    }
}

#[test]
fn a_stale_name_expires_counting_from_its_callers_next_request() {
    let mut names = cached();
    let mut check = names.check(DIR, None, START).unwrap();
    assert!(!names.verify(&mut check, &entry(DIR).1, Some(Ino(9))));
    let woken = START + 3 * LIFE;
    names.confirm(Thread(8), START);
    assert!(!names.passes(&check, woken));
    names.confirm(CALLER, woken);
    assert!(!names.passes(&check, woken + LIFE / 2));
    assert!(names.passes(&check, woken + LIFE));
}

#[test]
fn a_name_does_not_expire_while_a_paused_mount_owes_the_reply() {
    let mut names = KernelNames::caching_from(1);
    let id = look_up(&mut names, START).unwrap();
    let resumed = START + Duration::from_secs(60);
    assert!(names.check(DIR, None, resumed).is_some());
    names.replied(id, resumed);
    assert!(!names.is_empty(resumed + LIFE) && names.is_empty(resumed + LIFE_UNCONFIRMED));
}

#[test]
fn a_lookup_that_a_check_overtook_is_not_cached() {
    let mut names = KernelNames::caching_from(1);
    names.begin_lookup(CALLER, DIR, START);
    assert!(names.check(DIR, None, START).is_none());
    assert_eq!(names.end_lookup(CALLER, Some((b"a", CHILD)), START), None);
}

#[test]
fn a_renamed_entry_has_both_names_until_its_caller_returns() {
    for succeeded in [true, false] {
        let (mut names, renamer) = (cached(), Thread(8));
        let held = |names: &mut KernelNames| {
            [DIR, OTHER_DIR].map(|dir| names.check(dir, None, START).is_some())
        };
        names.begin_rename(renamer, [entry(DIR), entry(OTHER_DIR)], false, START);
        assert_eq!(look_up(&mut names, START), None);
        names.end_change(renamer, succeeded);
        assert_eq!(held(&mut names), [true, succeeded]);
        names.confirm(renamer, START);
        assert_eq!(held(&mut names), [!succeeded, succeeded]);
    }
}

#[test]
fn contention_suspends_caching() {
    for contended in [&[1][..], &[5, 6, 7, 8]] {
        let mut names = cached();
        for dir in contended {
            names.back_off(Ino(*dir), START);
        }
        assert_eq!(look_up(&mut names, START), None);
        assert!(look_up(&mut names, START + BACKOFF).is_some());
    }
}

fn report(listings: &mut KernelListings, attr: &Attr) -> Option<Invalidation> {
    listings.report(attr, Some(DirVersion::of(attr)))
}

/// An open handle whose first read is in progress.
fn filling() -> KernelListings {
    let mut listings = KernelListings::default();
    assert_eq!(report(&mut listings, &attr(1)), None);
    let Opening::After(invalidation) = listings.open(DIR, HANDLE) else {
        panic!("an earlier worker may have left pages");
    };
    listings.dropped(invalidation);
    listings.read(DIR, HANDLE, true);
    listings
}

#[test]
fn a_listing_serves_one_handle_at_a_time_until_any_change() {
    let mut listings = filling();
    assert_eq!(listings.open(DIR, Handle(2)), Opening::Uncached);
    listings.close(DIR, HANDLE);
    report(&mut listings, &attr(1));
    assert_eq!(listings.open(DIR, HANDLE), Opening::Cached);
    listings.close(DIR, HANDLE);
    report(&mut listings, &attr(2));
    assert!(matches!(listings.open(DIR, HANDLE), Opening::After(_)));
}

#[test]
fn an_invalidation_is_repeated_while_the_first_page_may_follow_it() {
    let mut listings = filling();
    for _ in 0..2 {
        let invalidation = report(&mut listings, &attr(2)).unwrap();
        assert!(!invalidation.hides_permissions);
        listings.dropped(invalidation);
        listings.read(DIR, HANDLE, false);
    }
    assert_eq!(report(&mut listings, &attr(3)), None);
}

#[test]
fn an_invalidation_says_if_it_would_hide_a_chmod() {
    let changed = Attr {
        mode: 0o700,
        ..attr(2)
    };
    assert!(report(&mut filling(), &changed).unwrap().hides_permissions);
}

#[test]
fn a_split_directory_is_not_cached() {
    let mut listings = KernelListings::default();
    listings.report(&attr(1), None);
    assert_eq!(listings.open(DIR, HANDLE), Opening::Uncached);
}
