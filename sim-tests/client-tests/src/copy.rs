//! Server-side copies, against real regions.

use bytes::Bytes;
use polyfs_client::port::CallId;
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::request::{ContentOp, MetaOp, RequestBody};
use polyfs_schema::vfs::{AllocateMode, Call, CallContext, CopySource, Handle, Outcome, Reply};

use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, Packet, ROOT};
use crate::rng::Rng;

const MIB: usize = 1 << 20;

fn setup() -> (Cluster, [File; 2]) {
    let mut cluster = Cluster::at(Level::BASE);
    let files = ["a", "b"].map(|name| calls::created(cluster.call(calls::create(ROOT, name))));
    (cluster, files)
}

fn write(cluster: &mut Cluster, file: File, offset: usize, data: &[u8]) {
    let (offset, data) = (Some(offset as u64), Bytes::copy_from_slice(data));
    cluster.call(calls::write(file, offset, data)).unwrap();
}

fn truncate((ino, _): File, size: usize) -> Call {
    calls::truncate(ino, size as u64)
}

fn content(cluster: &mut Cluster, file: File) -> Bytes {
    calls::data(cluster.call(calls::read(file, 0, u32::MAX)))
}

fn start(cluster: &mut Cluster, from: (File, usize), to: (File, usize), len: usize) -> CallId {
    let ((ino, handle), offset) = (from.0, from.1 as u64);
    let copy_from = Some(CopySource {
        ino,
        handle,
        offset,
    });
    let ((ino, handle), offset) = (to.0, to.1 as u64);
    let call = calls::allocate((ino, handle), offset, len as u64, AllocateMode::Extend);
    let context = CallContext {
        copy_from,
        ..CallContext::default()
    };
    cluster.with_context(context).start(call)
}

fn copy(cluster: &mut Cluster, from: (File, usize), to: (File, usize), len: usize) -> Outcome {
    let id = start(cluster, from, to, len);
    cluster.take_outcome(id).expect("it waits for nothing")
}

#[test]
fn no_data_passes_through_the_mount_and_holes_stay_holes() {
    let (mut cluster, [a, b]) = setup();
    write(&mut cluster, a, 0, &vec![1; 2 * MIB]);
    write(&mut cluster, a, 5 * MIB, b"dirty");
    let mut at = 0;
    for step in [2 * MIB, 3 * MIB, 5, 0] {
        assert_eq!(
            copy(&mut cluster, (a, at), (b, at), 9 * MIB),
            Ok(Reply::Written(step as u32))
        );
        at += step;
    }
    assert_eq!(
        cluster.trace.payload_bytes,
        2 * MIB + 5,
        "only the two writes"
    );
    assert_eq!(
        attr(cluster.call(Call::GetAttr { ino: b.0 })).allocated,
        (2 << 20) + 4096
    );
    assert!(content(&mut cluster, a) == content(&mut cluster, b));
}

#[test]
fn random_copies_match_a_model() {
    let mut copies = 0;
    for seed in 0..8 {
        let ((mut cluster, files), mut rng) = (setup(), Rng::new(seed));
        let mut model = [Vec::new(), Vec::new()];
        for round in 0..30 {
            let mut near_boundary =
                || (rng.below(4) * MIB + rng.below(4) * 2500).saturating_sub(2500);
            let (from, to, len) = (near_boundary(), near_boundary(), near_boundary() + 1);
            let (source, target) = (rng.below(2), rng.below(2));
            let mut data = Vec::new();
            match rng.below(5) {
                0 => {
                    cluster.call(truncate(files[target], to)).unwrap();
                    model[target].truncate(to);
                    grow(&mut model[target], to);
                }
                1 | 2 => {
                    data.extend((round..251).cycle().take(len.min(9000)));
                    write(&mut cluster, files[target], to, &data);
                }
                _ => match copy(
                    &mut cluster,
                    (files[source], from),
                    (files[target], to),
                    len,
                ) {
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
                content(&mut cluster, files[target]) == model[target],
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
    let (mut cluster, [a, b]) = setup();
    write(&mut cluster, a, 0, &vec![1; 3 * MIB]);
    write(&mut cluster, b, 0, &[2; 5000]);
    cluster.faults.unreadable_chunk = Some(2);
    assert_eq!(
        copy(&mut cluster, (a, 0), (b, 5000), 3 * MIB),
        Err(FsError::Unsupported)
    );
    assert_eq!(content(&mut cluster, b).len(), 5000);
    cluster.call(truncate(b, 3 * MIB)).unwrap();
    assert!(content(&mut cluster, b)[5000..] == vec![0; 3 * MIB - 5000]);
    cluster.faults.unreadable_chunk = None;
    assert_eq!(
        copy(&mut cluster, (a, 0), (b, 0), MIB),
        Ok(Reply::Written(1 << 20))
    );
}

#[test]
fn a_change_of_the_source_waits_for_the_copy() {
    let (mut cluster, [a, b]) = setup();
    write(&mut cluster, a, 0, &[1; 9000]);
    cluster.call(Call::SYNC_MOUNT).unwrap();
    cluster.network.hold(Packet::is_response);
    let calls = [
        start(&mut cluster, (a, 0), (b, 0), MIB),
        cluster.start(truncate(a, 0)),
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
    assert!(!cluster.trace.requests().any(truncates));
    cluster.release_held();
    assert!(
        calls
            .iter()
            .all(|id| matches!(cluster.take_outcome(*id), Some(Ok(_))))
    );
    assert!(content(&mut cluster, b) == vec![1; 9000]);
}

#[test]
fn a_refused_copy_sends_nothing() {
    for (handle, to, error) in [
        (Some(Handle(999)), 0, FsError::BadHandle),
        (None, usize::MAX, FsError::TooLarge),
    ] {
        let (mut cluster, [a, b]) = setup();
        write(&mut cluster, a, 0, &[1; 9000]);
        cluster.trace.sent.clear();
        assert_eq!(
            copy(
                &mut cluster,
                ((a.0, handle.unwrap_or(a.1)), 0),
                (b, to),
                MIB
            ),
            Err(error)
        );
        assert_eq!(cluster.trace.sent, []);
    }
}
