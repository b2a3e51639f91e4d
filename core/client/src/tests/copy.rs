//! Server-side copies, against real regions.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{ContentOp, MetaOp, RequestBody};
use polyfs_schema::vfs::{
    AllocateMode, Call, CallContext, CopySource, Handle, OpenFlags, Outcome, Reply,
};

use super::cluster::kind_of;
use super::names::attr;
use super::real::{ROOT, Real};
use crate::port::CallId;
use crate::rng::Rng;

const MIB: usize = 1 << 20;

type File = (Ino, Handle);

fn cluster(level: Level) -> (Real, [File; 2]) {
    let mut real = Real::with_data_region();
    real.set_level(level);
    let files = ["a", "b"].map(|name| {
        let (name, new, flags) = (
            name.into(),
            kind_of(FileKind::Regular),
            OpenFlags::READ_WRITE,
        );
        match real.call(Call::Create {
            dir: ROOT,
            name,
            new,
            flags,
        }) {
            Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
            other => panic!("{other:?}"),
        }
    });
    (real, files)
}

fn write(real: &mut Real, (ino, handle): File, offset: usize, data: &[u8]) {
    let (offset, data) = (Some(offset as u64), Bytes::copy_from_slice(data));
    real.call(Call::Write {
        ino,
        handle,
        offset,
        data,
        mapped: false,
    })
    .unwrap();
}

fn truncate((ino, _): File, size: usize) -> Call {
    Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(size as u64),
        handle: None,
    }
}

fn content(real: &mut Real, (ino, handle): File) -> Bytes {
    match real.call(Call::Read {
        ino,
        handle,
        offset: 0,
        size: u32::MAX,
    }) {
        Ok(Reply::Data(data)) => data,
        other => panic!("{other:?}"),
    }
}

fn start(real: &mut Real, from: (File, usize), to: (File, usize), len: usize) -> CallId {
    let ((ino, handle), offset) = (from.0, from.1 as u64);
    let copy_from = Some(CopySource {
        ino,
        handle,
        offset,
    });
    let ((ino, handle), offset) = (to.0, to.1 as u64);
    let call = Call::Allocate {
        ino,
        handle,
        offset,
        len: len as u64,
        mode: AllocateMode::Extend,
    };
    real.start_with(
        CallContext {
            copy_from,
            ..CallContext::default()
        },
        call,
    )
}

fn copy(real: &mut Real, from: (File, usize), to: (File, usize), len: usize) -> Outcome {
    let id = start(real, from, to, len);
    real.outcomes.remove(&id).expect("it waits for nothing")
}

#[test]
fn no_data_passes_through_the_mount_and_holes_stay_holes() {
    let (mut real, [a, b]) = cluster(Level::BATCHES);
    write(&mut real, a, 0, &vec![1; 2 * MIB]);
    write(&mut real, a, 5 * MIB, b"dirty");
    let mut at = 0;
    for step in [2 * MIB, 3 * MIB, 5, 0] {
        assert_eq!(
            copy(&mut real, (a, at), (b, at), 9 * MIB),
            Ok(Reply::Written(step as u32))
        );
        at += step;
    }
    assert_eq!(real.payload_bytes, 2 * MIB + 5, "only the two writes");
    assert_eq!(
        attr(real.call(Call::GetAttr { ino: b.0 })).allocated,
        (2 << 20) + 4096
    );
    assert!(content(&mut real, a) == content(&mut real, b));
}

#[test]
fn random_copies_match_a_model() {
    let mut copies = 0;
    for seed in 0..8 {
        let ((mut real, files), mut rng) = (cluster(Level::BATCHES), Rng::new(seed));
        let mut model = [Vec::new(), Vec::new()];
        for round in 0..30 {
            let mut near_boundary = || {
                (rng.below(4) as usize * MIB + rng.below(4) as usize * 2500).saturating_sub(2500)
            };
            let (from, to, len) = (near_boundary(), near_boundary(), near_boundary() + 1);
            let (source, target) = (rng.below(2) as usize, rng.below(2) as usize);
            let mut data = Vec::new();
            match rng.below(5) {
                0 => {
                    real.call(truncate(files[target], to)).unwrap();
                    model[target].truncate(to);
                    grow(&mut model[target], to);
                }
                1 | 2 => {
                    data.extend((round..251).cycle().take(len.min(9000)));
                    write(&mut real, files[target], to, &data);
                }
                _ => match copy(&mut real, (files[source], from), (files[target], to), len) {
                    Ok(Reply::Written(0)) => assert!(from >= model[source].len()),
                    Ok(Reply::Written(bytes)) => {
                        data = model[source][from..][..bytes as usize].to_vec();
                        copies += 1;
                    }
                    Err(FsError::Invalid) => assert!(source == target && from.abs_diff(to) < len),
                    other => assert_eq!(other, Err(FsError::Unsupported)),
                },
            }
            if !data.is_empty() {
                grow(&mut model[target], to + data.len());
                model[target][to..][..data.len()].copy_from_slice(&data);
            }
            assert!(
                content(&mut real, files[target]) == model[target],
                "seed {seed}, round {round}"
            );
        }
    }
    assert!(copies > 25, "{copies}");
}

fn grow(model: &mut Vec<u8>, len: usize) {
    model.append(&mut vec![0; len.saturating_sub(model.len())]);
}

#[test]
fn a_failed_copy_leaves_nothing_beyond_the_end() {
    let (mut real, [a, b]) = cluster(Level::BATCHES);
    write(&mut real, a, 0, &vec![1; 3 * MIB]);
    write(&mut real, b, 0, &[2; 5000]);
    real.unreadable_chunk = Some(2);
    assert_eq!(
        copy(&mut real, (a, 0), (b, 5000), 3 * MIB),
        Err(FsError::Unsupported)
    );
    assert_eq!(content(&mut real, b).len(), 5000);
    real.call(truncate(b, 3 * MIB)).unwrap();
    assert!(content(&mut real, b)[5000..] == vec![0; 3 * MIB - 5000]);
    real.unreadable_chunk = None;
    assert_eq!(
        copy(&mut real, (a, 0), (b, 0), MIB),
        Ok(Reply::Written(1 << 20))
    );
}

#[test]
fn a_change_of_the_source_waits_for_the_copy() {
    let (mut real, [a, b]) = cluster(Level::BATCHES);
    write(&mut real, a, 0, &[1; 9000]);
    real.call(Call::SYNC_MOUNT).unwrap();
    real.held_back = Some(Vec::new());
    let calls = [
        start(&mut real, (a, 0), (b, 0), MIB),
        real.start(truncate(a, 0)),
    ];
    let truncates = |body| {
        matches!(
            body,
            &RequestBody::MetaOp(MetaOp::TrackedContent {
                change: ContentOp::Truncate { .. },
                ..
            })
        )
    };
    assert!(!real.asked.iter().any(truncates));
    for input in real.held_back.take().unwrap() {
        real.input(input);
    }
    assert!(calls.iter().all(|id| real.outcomes[id].is_ok()));
    assert!(content(&mut real, b) == vec![1; 9000]);
}

#[test]
fn a_refused_copy_sends_nothing() {
    for (level, handle, to, error) in [
        (Level::VOLUMES, None, 0, FsError::Unsupported),
        (Level::BATCHES, Some(Handle(999)), 0, FsError::BadHandle),
        (Level::BATCHES, None, usize::MAX, FsError::TooLarge),
    ] {
        let (mut real, [a, b]) = cluster(level);
        write(&mut real, a, 0, &[1; 9000]);
        real.asked.clear();
        assert_eq!(
            copy(&mut real, ((a.0, handle.unwrap_or(a.1)), 0), (b, to), MIB),
            Err(error)
        );
        assert_eq!(real.asked, []);
    }
}
