//! Cached names.

use core::time::Duration;

use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, RenameMode};

use super::{DIR, attr};
use crate::kernel_cache::DirVersion;
use crate::kernel_cache::former_names::RENAME_MAX;
use crate::kernel_cache::name_policy::{BACKOFF, NamePolicy, SHARED, TIMEOUT_MAX, TIMEOUT_MIN};
use crate::kernel_cache::names::{
    Check, Entry, Found, Granted, KernelNames, LIFE_MAX, TICKS, Thread,
};
use crate::metadata::kernel_attrs::LATE;

const OTHER_DIR: Ino = Ino(2);
const CHILD: Ino = Ino(3);
const FILE: Found = Found::File(CHILD);
const KINDS: [Found; 3] = [Found::Directory(CHILD), FILE, Found::Nothing];
const CALLER: Thread = Thread(7);
const OTHER: Thread = Thread(8);
const START: Instant = Instant(0);
const LIFE: Duration = TIMEOUT_MIN.saturating_add(TICKS);

fn at(ms: u64) -> Instant {
    START + Duration::from_millis(ms)
}

fn entry(dir: Ino) -> Entry {
    (dir, b"a".to_vec())
}

fn check(names: &mut KernelNames, change: u64, now: Instant) -> Option<Check> {
    names.check(DIR, Some(DirVersion::of(&attr(change))), now)
}

fn look_up_in(names: &mut KernelNames, dir: Ino, found: Found, now: Instant) -> Option<Granted> {
    names.begin_lookup(CALLER, dir, now);
    names.end_lookup(CALLER, Some((b"a", found)), now)
}

fn look_up(names: &mut KernelNames, found: Found, now: Instant) -> Option<Granted> {
    look_up_in(names, DIR, found, now)
}

/// The timeout in milliseconds after a streak of lookups.
fn timeout(names: &mut KernelNames, found: Found, now: Instant) -> u128 {
    let last = [(); 4].map(|()| look_up(names, found, now))[3];
    last.map_or(0, |granted| granted.timeout.as_millis())
}

/// One name, whose caller has not woken up.
fn cached(found: Found) -> KernelNames {
    let mut names = KernelNames::new(NamePolicy::eager());
    check(&mut names, 1, START);
    let granted = look_up(&mut names, found, START).unwrap();
    names.replied(granted, START);
    names
}

fn rename(mode: RenameMode) -> Call {
    let ((dir, name), (to_dir, to_name)) = (entry(DIR), entry(OTHER_DIR));
    Call::Rename {
        dir,
        name,
        to_dir,
        to_name,
        mode,
        victim: None,
    }
}

#[test]
fn only_names_in_frequent_use_are_cached() {
    let mut names = KernelNames::new(NamePolicy::new(true));
    let granted = [0, 1, 2, 3, 40, 100].map(|ms| look_up(&mut names, KINDS[0], at(ms)).is_some());
    assert_eq!(granted, [false, false, false, true, true, false]);
    let mut names = cached(FILE);
    names.begin_lookup(CALLER, DIR, START);
    assert_eq!(names.end_lookup(CALLER, None, START), None);
}

#[test]
fn timeouts_follow_how_long_the_directory_has_not_changed() {
    for (can_expire, calm_ms, expected) in [
        (true, 50, [30, 0, 0]),
        (true, 400, [200, 200, 200]),
        (true, 9000, [1000, 1000, 1000]),
        (false, 50, [30, 0, 0]),
        (false, 9000, [30, 30, 0]),
    ] {
        let timeouts = KINDS.map(|found| {
            let mut names = KernelNames::new(NamePolicy::new(can_expire));
            check(&mut names, 1, START);
            check(&mut names, 2, at(5000));
            timeout(&mut names, found, at(5000 + calm_ms))
        });
        assert_eq!(timeouts, expected, "{can_expire} {calm_ms}");
    }
}

#[test]
fn only_a_change_by_another_mount_stops_the_caching_of_files() {
    for is_local in [true, false] {
        let (mut names, now) = (KernelNames::new(NamePolicy::new(true)), at(9000));
        check(&mut names, 1, START);
        assert_eq!(timeout(&mut names, FILE, now), 1000);
        names.confirm(CALLER, now);
        if is_local {
            let (dir, name) = entry(DIR);
            names.begin_change(OTHER, &Call::Unlink { dir, name }, now);
            names.end_change(OTHER, true, now);
        }
        let mut held = check(&mut names, 2, now).unwrap();
        assert!(!names.verify(&mut held, &entry(DIR).1, Some(Found::Nothing), now));
        let expected = if is_local { [1000; 3] } else { [30, 0, 0] };
        assert_eq!(
            KINDS.map(|it| timeout(&mut names, it, at(20_000))),
            expected
        );
        assert_eq!(timeout(&mut names, FILE, now + SHARED), 1000);
    }
}

#[test]
fn a_change_of_other_names_costs_one_lookup_and_no_wait() {
    for found in KINDS {
        let mut names = cached(found);
        assert!(check(&mut names, 1, START).is_none());
        for change in [2, 3] {
            let mut held = check(&mut names, change, START).unwrap();
            assert!(!names.passes(&held, START));
            assert!(!names.verify(&mut held, &entry(DIR).1, None, START));
            assert!(names.verify(&mut held, &entry(DIR).1, Some(found), START));
            assert!(names.passes(&held, START));
            assert!(check(&mut names, change, START).is_none());
        }
    }
}

#[test]
fn a_stale_name_expires_counting_from_its_callers_next_request() {
    for found in KINDS {
        let mut names = cached(found);
        let mut held = check(&mut names, 2, START).unwrap();
        assert!(!names.verify(&mut held, &entry(DIR).1, Some(Found::File(Ino(9))), START));
        let woken = START + 3 * LIFE;
        names.confirm(OTHER, START);
        assert!(!names.passes(&held, woken));
        assert_eq!(names.awaited_threads(&held, woken), [(CALLER, true)]);
        names.confirm(CALLER, woken);
        assert!(!names.passes(&held, woken + LIFE / 2));
        assert!(names.passes(&held, woken + LIFE));
    }
}

#[test]
fn a_name_is_made_to_expire_only_after_its_timeout_has_started() {
    for found in KINDS {
        let mut names = cached(found);
        let held = check(&mut names, 2, START).unwrap();
        assert_eq!(
            names.expiry(&held, START).is_some(),
            found == Found::Nothing
        );
        assert!(names.expiry(&held, START + LATE).is_some());
        names.confirm(CALLER, START);
        let expiry = names.expiry(&held, START).unwrap();
        assert!(!names.passes(&held, START));
        // The kernel may store this reply after the notification.
        look_up(&mut names, found, START).unwrap();
        names.expired(&expiry);
        assert!(names.passes(&held, START));
        assert!(check(&mut names, 3, START).is_some());
    }
}

#[test]
fn a_kernel_that_would_detach_mounts_gets_no_notification() {
    let mut names = KernelNames::new(NamePolicy::new(false));
    assert_eq!(timeout(&mut names, KINDS[0], START), 30);
    names.confirm(CALLER, START);
    let held = check(&mut names, 1, START).unwrap();
    assert!(names.expiry(&held, START).is_none());
}

#[test]
fn a_name_does_not_expire_while_a_paused_mount_owes_the_reply() {
    for found in KINDS {
        let mut names = KernelNames::new(NamePolicy::eager());
        check(&mut names, 1, START);
        let granted = look_up(&mut names, found, at(9000)).unwrap();
        assert_eq!(granted.timeout, TIMEOUT_MAX);
        let resumed = at(60_000);
        let held = check(&mut names, 2, resumed).unwrap();
        assert!(names.expiry(&held, resumed).is_none());
        assert_eq!(names.awaited_threads(&held, resumed), [(CALLER, false)]);
        names.replied(granted, resumed);
        assert!(!names.is_empty(resumed + LATE + TIMEOUT_MAX));
        assert!(names.is_empty(resumed + LIFE_MAX));
    }
}

#[test]
fn a_lookup_that_another_version_overtook_is_not_cached() {
    for change in [1, 2] {
        let mut names = KernelNames::new(NamePolicy::eager());
        check(&mut names, 1, START);
        names.begin_lookup(CALLER, DIR, START);
        assert!(check(&mut names, change, START).is_none());
        let granted = names.end_lookup(CALLER, Some((b"a", FILE)), START);
        assert_eq!(granted.is_some(), change == 1);
    }
}

#[test]
fn a_renamed_entry_has_both_names_until_its_caller_returns() {
    for succeeded in [true, false] {
        let mut names = cached(FILE);
        let held = |names: &mut KernelNames| {
            [DIR, OTHER_DIR].map(|dir| names.check(dir, None, START).is_some())
        };
        names.begin_change(OTHER, &rename(RenameMode::Replace), START);
        assert_eq!(look_up(&mut names, FILE, START), None);
        names.end_change(OTHER, succeeded, START);
        assert_eq!(held(&mut names), [true, succeeded]);
        names.confirm(OTHER, START);
        assert_eq!(held(&mut names), [!succeeded, succeeded]);
        let former = names.former_name(OTHER, CHILD, &entry(Ino(9))).unwrap();
        assert_eq!(former.entry.0, if succeeded { OTHER_DIR } else { DIR });
    }
}

#[test]
fn an_expiry_does_not_cover_the_name_that_a_rename_has_given_meanwhile() {
    let mut names = cached(FILE);
    names.confirm(CALLER, START);
    let held = check(&mut names, 2, START).unwrap();
    let expiry = names.expiry(&held, START).unwrap();
    for _ in 0..2 {
        names.begin_change(OTHER, &rename(RenameMode::Exchange), START);
        names.end_change(OTHER, true, START);
    }
    names.confirm(OTHER, START);
    names.expired(&expiry);
    assert!(check(&mut names, 3, START).is_some());
}

#[test]
fn a_local_create_replaces_an_absent_name_without_a_wait() {
    let mut names = cached(Found::Nothing);
    let (to_dir, to_name) = entry(DIR);
    let link = Call::Link {
        ino: CHILD,
        to_dir,
        to_name,
    };
    names.begin_change(OTHER, &link, START);
    names.end_change(OTHER, true, START);
    assert!(check(&mut names, 2, START).is_some());
    names.confirm(OTHER, START);
    assert!(check(&mut names, 2, START).is_none());
}

#[test]
fn each_thread_is_warned_once_of_a_cached_name_that_has_moved() {
    let (mut names, new, resumed) = (cached(FILE), entry(OTHER_DIR), at(60_000));
    assert_eq!(names.former_name(CALLER, CHILD, &entry(DIR)), None);
    assert_eq!(look_up_in(&mut names, OTHER_DIR, FILE, START), None);
    check(&mut names, 2, resumed);
    for (thread, is_move_known) in [(CALLER, false), (OTHER, true)] {
        let former = names.former_name(thread, CHILD, &new).unwrap();
        assert_eq!(
            (former.entry, former.is_move_known),
            (entry(DIR), is_move_known)
        );
        names.note_move(thread, CHILD, &new, resumed);
        assert_eq!(names.former_name(thread, CHILD, &new), None);
    }
    assert_eq!(look_up_in(&mut names, OTHER_DIR, FILE, resumed), None);
    assert!(look_up_in(&mut names, OTHER_DIR, FILE, resumed + RENAME_MAX).is_some());
}

#[test]
fn a_replay_waits_even_for_a_current_name() {
    let mut names = cached(Found::Nothing);
    let held = names.begin_replay(OTHER, &[entry(DIR), entry(OTHER_DIR)], START);
    assert!(held.len() == 1 && !names.passes(&held[0], START));
    let expiry = names.expiry(&held[0], START).unwrap();
    names.expired(&expiry);
    assert!(names.passes(&held[0], START));
    assert_eq!(look_up(&mut names, Found::Nothing, START), None);
    names.end_change(OTHER, false, START);
    assert!(look_up(&mut names, Found::Nothing, START).is_some());
}

#[test]
fn contention_suspends_caching() {
    for contended in [&[1][..], &[5, 6, 7, 8]] {
        let mut names = cached(FILE);
        for dir in contended {
            names.back_off(Ino(*dir), START);
        }
        assert_eq!(look_up(&mut names, FILE, START), None);
        assert!(look_up(&mut names, FILE, START + BACKOFF).is_some());
    }
}
