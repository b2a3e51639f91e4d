//! The races between the kernel's caches and changes, step by step.

use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Handle;

use super::DirVersion;
use super::listings::{ENTRIES_MIN, Invalidation, KernelListings, Opening};

mod names;

const DIR: Ino = Ino(1);
const HANDLE: Handle = Handle(1);

fn attr(change: u64) -> Attr {
    Attr {
        change,
        size: ENTRIES_MIN,
        ..Attr::of_removed(DIR, FileKind::Directory)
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
