//! P7: a rename creates no cycle, and returns ENOTEMPTY only if its target had entries while it was the target.

use alloc::collections::VecDeque;

use polyfs_schema::request::Seen;
use polyfs_schema::txn::TxnRequest;
use polyfs_schema::vfs::RenameMode;

use super::*;
use crate::step::{self, EntryContext};
use crate::world::new_inode;
use crate::{intent, txn};

const SALT: Salt = Salt(1);
const KIND: FileKind = FileKind::Directory;
/// The regions by the places they hold: three buckets, and all the rest. The first one coordinates.
type Regions = Vec<(Places, MemKv)>;

fn dir(bucket: u8, number: u8) -> Ino {
    Ino::new(Place::new(Bucket(bucket.into()), 0), number.into())
}

fn holder(regions: &mut Regions, places: Places) -> (Places, &mut MemKv) {
    let found = regions.iter_mut().find(|(own, _)| own.covers(places));
    found.map(|(own, state)| (*own, state)).expect("a region")
}

/// A change by another client.
fn change(regions: &mut Regions, step: &Step) {
    let (places, state) = holder(regions, step.places());
    assert_eq!(intent::blocks_step(state, places, step, None), Ok(None));
    let time = Timestamp::default();
    step::effect(state, EntryContext { places, time }, step).expect("memory");
}

/// The steps that add and remove an entry.
fn entry(dir: Ino, name: &str, child: Ino) -> (Step, Step) {
    let (salt, kind) = (SALT, KIND);
    let insert = Step::Insert {
        dir,
        salt,
        name: name.into(),
        child,
        kind,
    };
    (
        insert,
        Step::Remove {
            dir,
            salt,
            name: name.into(),
            child,
        },
    )
}

fn regions_with(dirs: &[Ino]) -> Regions {
    let rest = Places {
        start: Bucket(3).places().start,
        ..Places::ALL
    };
    let all = (0..3).map(|bucket| Bucket(bucket).places()).chain([rest]);
    regions_at(all, dirs)
}

fn regions_at(all: impl Iterator<Item = Places>, dirs: &[Ino]) -> Regions {
    let mut regions = all
        .map(|own| (own, bootstrapped(Space::Meta, own)))
        .collect();
    for &ino in dirs {
        let new = new_inode(KIND, 0o755);
        let create = Step::Create {
            ino,
            new,
            salt: SALT,
            parent: ino,
            volume: VolumeId(1),
        };
        change(&mut regions, &create);
    }
    regions
}

/// Runs a rename. Participants reply in reverse order, and `race` happens just before the target's name is first checked.
fn run(regions: &mut Regions, op: MetaOp, mut race: Vec<Step>) -> Answer {
    let mut leader = lead(&regions[0].1);
    let mut request = request_of(RequestBody::MetaOp(op));
    if let Input::Request { request, .. } = &mut request {
        request.header.slot = Some(SlotUse {
            slot: 0,
            sequence: 1,
        });
    }
    let (mut inputs, mut result) = (VecDeque::from([Input::Tick, request]), None);
    for ms in 3000..3500 {
        let input = inputs.pop_front().unwrap_or(Input::Tick);
        for output in drive(&mut leader, &mut regions[0].1, ms, input)
            .into_iter()
            .rev()
        {
            if let Output::Answer { answer, .. } = output {
                result = Some(answer);
            } else if let Output::AskQuery {
                token,
                query: MetaQuery::GetAttr { ino },
                ..
            } = output
            {
                let (_, state) = holder(regions, ino.bucket().places());
                let attr = inode::expect(state, ino).expect("memory").attr(ino, None);
                let answer = Some(Answer::Meta(Ok(MetaReply::Inode { attr, grant: None })));
                inputs.push_back(Input::QueryAnswer { token, answer });
            } else if let Output::AskTxn {
                token,
                places,
                request,
            } = output
            {
                if Bucket(1).places().covers(places) {
                    race.drain(..).for_each(|step| change(regions, &step));
                }
                let (own, state) = holder(regions, places);
                let reply = match request {
                    TxnRequest::Prepare { txn, steps } => {
                        txn::participate(state, own, &txn, &steps)
                    }
                    TxnRequest::Finish { txn, decision, .. } => {
                        txn::finish(state, own, &txn, decision, places)
                    }
                    TxnRequest::Outcome { .. } => panic!("no other transaction runs"),
                    TxnRequest::PrepareInEra { .. } => panic!("the volume has no snapshot"),
                };
                let answer = Some(reply.expect("memory"));
                inputs.push_back(Input::TxnAnswer { token, answer });
            }
        }
    }
    let later = Timestamp::default() + Duration::from_secs(1);
    for (_, state) in regions {
        assert_eq!(
            intent::older_than(state, later, 9),
            Ok(polyfs_collections::SortedSet::new())
        );
    }
    result.expect("the rename is answered")
}

/// Renames a directory onto `target`, which has one entry at first.
fn rename_onto(target: Ino, is_raced: bool) -> Answer {
    let (from, source, to) = (dir(0, 1), dir(0, 2), dir(1, 1));
    let mut regions = regions_with(&[from, source, to, target]);
    let ((fill, empty), (name, _)) = (entry(target, "child", dir(2, 9)), entry(to, "b", target));
    change(&mut regions, &entry(from, "a", source).0);
    change(&mut regions, &fill);
    let race = if is_raced {
        vec![empty, name]
    } else {
        change(&mut regions, &name);
        Vec::new()
    };
    let seen = |ino| Seen { ino, kind: KIND };
    let op = MetaOp::Rename {
        dir: from,
        salt: SALT,
        name: "a".into(),
        source: seen(source),
        to_dir: to,
        to_salt: SALT,
        to_name: "b".into(),
        target: Some(seen(target)),
        mode: RenameMode::Replace,
    };
    run(&mut regions, op, race)
}

#[test]
fn a_directory_that_was_emptied_before_it_became_the_target_is_replaced() {
    for target in [dir(0, 3), dir(2, 3)] {
        let done = Answer::Meta(Ok(MetaReply::Done));
        assert_eq!(
            rename_onto(target, true),
            done,
            "the target never had entries"
        );
    }
}

#[test]
fn a_target_with_entries_is_not_replaced() {
    for target in [dir(0, 3), dir(1, 3), dir(2, 3)] {
        let refused = Answer::Meta(Err(FsError::NotEmpty));
        assert_eq!(rename_onto(target, false), refused);
    }
}

#[test]
fn a_directory_cannot_move_into_itself() {
    let (from, ino) = (dir(0, 1), dir(0, 2));
    // In one region there is no coordinator, which would check the ancestors again.
    let mut regions = regions_at([Places::ALL].into_iter(), &[from, ino]);
    change(&mut regions, &entry(from, "a", ino).0);
    let op = MetaOp::Rename {
        dir: from,
        salt: SALT,
        name: "a".into(),
        source: Seen { ino, kind: KIND },
        to_dir: ino,
        to_salt: SALT,
        to_name: "b".into(),
        target: None,
        mode: RenameMode::Replace,
    };
    let refused = Answer::Meta(Err(FsError::Invalid));
    assert_eq!(
        run(&mut regions, op, Vec::new()),
        refused,
        "the cycle was not refused"
    );
}
