//! Small histories that the checker must accept or reject.

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Handle, LockOwner, Outcome};

use super::*;
use crate::burst::calls;
use crate::history::ClientId;

const ROOT: Ino = Ino(1);
const WRITER: ClientId = ClientId(1);
const READER: ClientId = ClientId(2);

/// A history in which the file named `[n]` is inode `n`.
#[derive(Clone, Default)]
struct Case(History);

fn attr(file: u8, size: u64) -> Attr {
    Attr {
        mode: 0o644,
        nlink: 1,
        size,
        ..Attr::of_removed(Ino(file.into()), FileKind::Regular)
    }
}

impl Case {
    fn call(mut self, client: ClientId, call: Call, outcome: Outcome) -> Self {
        let event = self.0.invoke(client, call);
        self.0.end(event, outcome);
        self
    }

    fn done(self, call: Call) -> Self {
        self.call(WRITER, call, Ok(Reply::Done))
    }

    fn create_on(self, client: ClientId, file: u8) -> Self {
        self.call(
            client,
            calls::create(ROOT, vec![file]),
            Ok(Reply::Created(attr(file, 0), Handle(file.into()))),
        )
    }

    fn create(self, file: u8) -> Self {
        self.create_on(WRITER, file)
    }

    fn unlink(self, file: u8) -> Self {
        self.done(Call::Unlink {
            dir: ROOT,
            name: vec![file],
        })
    }

    fn lose(mut self, crashed: bool) -> Self {
        self.0.may_lose_tail(WRITER, crashed);
        self
    }

    fn sees(self, client: ClientId, files: &[u8]) -> Self {
        (2..5).fold(self, |case, file| {
            let found = files.contains(&file).then(|| Reply::Attr(attr(file, 0)));
            case.call(
                client,
                Call::Lookup {
                    dir: ROOT,
                    name: vec![file],
                },
                found.ok_or(FsError::NotFound),
            )
        })
    }

    /// Every subset of the files 2, 3 and 4 that the checker lets a reader find now.
    fn allowed(&self) -> Vec<Vec<u8>> {
        let subsets = (0..8).map(|bits| {
            (2..5)
                .filter(|file| (bits >> (file - 2)) & 1 == 1)
                .collect::<Vec<u8>>()
        });
        let passes = |files: &Vec<u8>| {
            check(
                &Tree::new(ROOT, 0o755, 0, 0),
                &self.clone().sees(READER, files).0,
            )
            .verdict
                == Verdict::Linearizable
        };
        subsets.filter(passes).collect()
    }
}

fn two_files() -> Case {
    Case::default().create(2).create(3)
}

#[test]
fn without_a_loss_everything_survives() {
    assert_eq!(two_files().allowed(), [[2, 3]]);
}

#[test]
fn exactly_the_prefixes_survive_a_crash() {
    let case = two_files()
        .unlink(2)
        .create(4)
        .sees(WRITER, &[3, 4])
        .lose(true);
    assert_eq!(case.allowed(), [&[][..], &[2], &[3], &[2, 3], &[3, 4]]);
}

#[test]
fn fsync_and_unlock_cover_all_earlier_changes() {
    let unlocked = calls::lock_and_unlock(Ino(2), LockOwner(1))
        .into_iter()
        .fold(two_files(), Case::done);
    let [of_directory, of_file] =
        [ROOT, Ino(2)].map(|ino| two_files().done(calls::fsync(ino, None)));
    for case in [of_directory, of_file, unlocked] {
        assert_eq!(
            case.create(4).lose(true).allowed(),
            [&[2, 3][..], &[2, 3, 4]]
        );
    }
}

#[test]
fn what_another_mount_saw_survives() {
    let case = two_files()
        .unlink(2)
        .sees(READER, &[3])
        .create(4)
        .lose(true);
    assert_eq!(case.allowed(), [&[3][..], &[3, 4]]);
}

#[test]
fn a_lost_change_stays_lost() {
    assert_eq!(two_files().lose(true).sees(READER, &[2]).allowed(), [[2]]);
    assert_eq!(two_files().lose(false).sees(WRITER, &[2]).allowed(), [[2]]);
}

#[test]
fn a_call_in_flight_survives_only_with_its_predecessors() {
    let mut case = two_files();
    case.0.invoke(WRITER, calls::create(ROOT, vec![4]));
    assert_eq!(
        case.lose(true).allowed(),
        [&[][..], &[2], &[2, 3], &[2, 3, 4]]
    );
}

#[test]
fn concurrent_changes_survive_in_either_order() {
    let mut case = Case::default();
    let slow = case.0.invoke(WRITER, calls::create(ROOT, vec![2]));
    case = case.create(3);
    case.0.end(slow, Ok(Reply::Created(attr(2, 0), Handle(2))));
    assert_eq!(
        case.create(4).lose(true).allowed(),
        [&[][..], &[2], &[3], &[2, 3], &[2, 3, 4]]
    );
}

#[test]
fn a_loss_excuses_neither_later_changes_nor_other_mounts() {
    for case in [
        two_files().lose(false).create(4),
        two_files().create_on(READER, 4).lose(true),
    ] {
        assert_eq!(case.allowed(), [&[4][..], &[2, 4], &[2, 3, 4]]);
    }
}

#[test]
fn each_loss_has_its_own_tail() {
    let case = two_files().lose(false).create(4).lose(true);
    assert_eq!(
        case.allowed(),
        [&[][..], &[2], &[2, 3], &[4], &[2, 4], &[2, 3, 4]]
    );
}

#[test]
fn fsync_of_a_lost_file_must_fail() {
    assert_eq!(
        two_files()
            .lose(false)
            .done(calls::fsync(Ino(3), None))
            .allowed(),
        [[2, 3]]
    );
}

#[test]
fn a_renamed_or_synced_file_is_complete() {
    let (ino, handle) = (Ino(2), Handle(2));
    let findings = |last: Call, name: u8, size, data: &'static [u8]| {
        let write = Call::Write {
            ino,
            handle,
            offset: Some(0),
            data: Bytes::from_static(b"new"),
            mapped: false,
        };
        let case = two_files().call(WRITER, write, Ok(Reply::Written(3)));
        let case = case
            .done(Call::Flush {
                ino,
                handle,
                owner: LockOwner(1),
            })
            .done(last)
            .call(
                WRITER,
                Call::Lookup {
                    dir: ROOT,
                    name: vec![3],
                },
                Ok(Reply::Attr(attr(2, 3))),
            )
            .lose(true);
        let case = case.call(
            READER,
            Call::Lookup {
                dir: ROOT,
                name: vec![name],
            },
            Ok(Reply::Attr(attr(2, size))),
        );
        let case = case.call(
            READER,
            Call::Read {
                ino,
                handle,
                offset: 0,
                size: 9,
            },
            Ok(Reply::Data(data.into())),
        );
        incomplete_files(&case.0).len()
    };
    let rename = || calls::rename((ROOT, vec![2]), (ROOT, vec![3]));
    assert_eq!(findings(rename(), 3, 3, b"new"), 0);
    assert_eq!(findings(rename(), 2, 0, b""), 0, "the rename was lost too");
    assert_eq!(findings(rename(), 3, 0, b""), 1);
    assert_eq!(findings(rename(), 3, 3, b"\0\0\0"), 1);
    assert_eq!(findings(calls::fsync(ino, None), 2, 0, b""), 1);
}

#[test]
fn a_file_with_lost_writes_may_move_but_not_replace() {
    let (ino, handle) = (Ino(2), Handle(2));
    let findings = |target: u8| {
        let write = Call::Write {
            ino,
            handle,
            offset: Some(0),
            data: Bytes::from_static(b"new"),
            mapped: false,
        };
        let case = two_files().call(WRITER, write, Ok(Reply::Written(3)));
        let mut case = case.done(Call::Flush {
            ino,
            handle,
            owner: LockOwner(1),
        });
        case.0.lost(WRITER, ino);
        let case = case
            .sees(WRITER, &[2, 3])
            .done(calls::rename((ROOT, vec![2]), (ROOT, vec![target])));
        let lookup = Call::Lookup {
            dir: ROOT,
            name: vec![target],
        };
        incomplete_files(&case.call(READER, lookup, Ok(Reply::Attr(attr(2, 0)))).0).len()
    };
    assert_eq!((findings(4), findings(3)), (0, 1));
}
