//! Clones, against real regions. One mount uses all volumes, by their inode numbers.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::time::Duration;

use bytes::Bytes;
use polyfs_master::volume::{CopyRequest, Sweep, TreeCopy};
use polyfs_region::{self as region, audit};
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::command::CommandBody;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, SessionId, VolumeId};
use polyfs_schema::kv::KvRead;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino, Place, Places, Salt};
use polyfs_schema::request::{Answer, DataOp, MetaOp, Refusal, RequestBody, Space};
use polyfs_schema::security::Rights;
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Reply, SeekWhat, XattrMode};
use polyfs_schema::volume::{Borrower, ImportSeal};

use super::cluster::kind_of;
use super::names::attr;
use super::real::{ROOT, Real};
use crate::rng::Rng;

const MIB: usize = 1 << 20;
const SOURCE: VolumeId = VolumeId::DEFAULT;
const CLONE: VolumeId = VolumeId(2);

type File = (Ino, Handle);

fn cluster() -> Real {
    let mut real = Real::with_data_region();
    real.set_level(Level::SNAPSHOTS);
    real
}

fn make(real: &mut Real, dir: Ino, name: &str, new: NewInode) -> Attr {
    attr(real.call(Call::Make {
        dir,
        name: name.into(),
        new,
    }))
}

fn open(real: &mut Real, dir: Ino, name: &str) -> File {
    let (name, new, flags) = (
        name.into(),
        kind_of(FileKind::Regular),
        OpenFlags::READ_WRITE,
    );
    match real.call(Call::Create {
        dir,
        name,
        new,
        flags,
    }) {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("{other:?}"),
    }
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

fn read(real: &mut Real, (ino, handle): File, offset: usize, size: u32) -> Bytes {
    match real.call(Call::Read {
        ino,
        handle,
        offset: offset as u64,
        size,
    }) {
        Ok(Reply::Data(data)) => data,
        other => panic!("{other:?}"),
    }
}

fn truncate(real: &mut Real, (ino, _): File, size: usize) {
    real.call(Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(size as u64),
        handle: None,
    })
    .unwrap();
}

fn sync(real: &mut Real) {
    real.call(Call::SYNC_MOUNT).unwrap();
}

/// Takes a volume's first snapshot.
fn snapshot(real: &mut Real, volume: VolumeId) -> VolumeEra {
    sync(real);
    let id = VolumeEra {
        volume,
        era: Era(0),
    };
    for space in [Space::Meta, Space::Data] {
        for state in real.states(space) {
            region::era::raise(state, id.next()).unwrap();
        }
    }
    id
}

fn send(
    real: &mut Real,
    place: Place,
    body: RequestBody,
) -> (Result<polyfs_schema::request::MetaReply, FsError>, Places) {
    match real.request(Space::Meta, place, body, None) {
        (Answer::Meta(result), held) => (result, held),
        other => panic!("{other:?}"),
    }
}

fn sweep(real: &mut Real, mut sweep: Sweep) {
    while let Some(op) = sweep.operation() {
        let (reply, held) = send(real, op.place, RequestBody::MetaOp(MetaOp::Volume(op)));
        sweep.advance(&reply.unwrap(), held);
    }
}

/// Two masters copy at once, with reordered requests and lost responses, until one is done. Returns all that they sent.
fn clone(real: &mut Real, from: VolumeEra, to: VolumeId, seed: u64) -> Vec<CopyRequest> {
    let (mut rng, mut sent) = (Rng::new(seed), Vec::new());
    let mut masters = [(); 2].map(|()| (TreeCopy::new(from, from.volume.root(), to), Vec::new()));
    loop {
        let (copy, in_flight) = &mut masters[below(&mut rng, 2)];
        in_flight.extend(core::iter::from_fn(|| copy.poll_request()));
        if in_flight.is_empty() {
            break;
        }
        let request: CopyRequest = in_flight.swap_remove(below(&mut rng, in_flight.len()));
        let response = send(real, request.place, request.body.clone());
        assert!(response.0.is_ok(), "{response:?}");
        copy.on_reply(
            request.id,
            Some(response).filter(|_| below(&mut rng, 5) > 0),
        );
        sent.push(request);
    }
    sweep(
        real,
        Sweep::seal(ImportSeal {
            last: to,
            ..ImportSeal::default()
        }),
    );
    assert_consistent(real);
    sent
}

fn below(rng: &mut Rng, bound: usize) -> usize {
    usize::try_from(rng.below(bound as u64)).unwrap()
}

fn assert_consistent(real: &mut Real) {
    let states: Vec<_> = real
        .states(Space::Meta)
        .map(|it| &*it as &dyn KvRead)
        .collect();
    assert_eq!(audit::meta(&states), Ok(Vec::new()));
}

/// A source file with this content, and its clone.
fn cloned_file(content: &[u8]) -> (Real, File, File) {
    let mut real = cluster();
    let source = open(&mut real, ROOT, "f");
    write(&mut real, source, 0, content);
    let id = snapshot(&mut real, SOURCE);
    clone(&mut real, id, CLONE, 0);
    let copy = open(&mut real, CLONE.root(), "f");
    (real, source, copy)
}

fn unshares(real: &Real) -> Vec<DataOp> {
    let unshare = |body: &CommandBody| match body {
        CommandBody::Data(op @ DataOp::Unshare { .. }) => Some(op.clone()),
        _ => None,
    };
    real.logged.iter().filter_map(unshare).collect()
}

/// Describes a tree, with its inodes numbered in order of discovery.
fn describe(real: &mut Real, ino: Ino, numbers: &mut BTreeMap<Ino, u64>) -> Vec<String> {
    let next = numbers.len() as u64;
    let number = *numbers.entry(ino).or_insert(next);
    let found = attr(real.call(Call::GetAttr { ino }));
    let shown = Attr {
        ino: Ino(number),
        parent: Ino(0),
        volume: SOURCE,
        change: 0,
        fence: Fence(0),
        salt: Salt(0),
        ..found
    };
    let (target, value) = (
        real.call(Call::ReadLink { ino }),
        real.call(Call::GetXattr {
            ino,
            name: "user.a".into(),
        }),
    );
    let mut lines = vec![format!(
        "{shown:?} {target:?} {value:?} {:?}",
        real.call(Call::ListXattr { ino })
    )];
    if shown.kind != FileKind::Directory {
        return lines;
    }
    let Ok(Reply::Opened(handle)) = real.call(Call::OpenDir { ino }) else {
        panic!("cannot open {ino:?}")
    };
    let mut cookie = Cookie::DOT_DOT;
    while let Ok(Reply::Entries(entries)) = real.call(Call::ReadDir {
        ino,
        handle,
        cookie,
        limit: 100,
        plus: false,
    }) && !entries.is_empty()
    {
        for entry in entries {
            cookie = entry.cookie;
            lines.push(String::from_utf8(entry.name).unwrap());
            lines.extend(describe(real, entry.ino, numbers));
        }
    }
    lines
}

#[test]
fn a_tree_is_copied_once_with_its_links_and_attributes() {
    for seed in polyfs_seeds::wanted(0..3) {
        let real = &mut cluster();
        let outer = make(real, ROOT, "outer", kind_of(FileKind::Directory)).ino;
        let inner = make(real, outer, "inner", kind_of(FileKind::Directory)).ino;
        make(
            real,
            inner,
            "symlink",
            NewInode {
                target: "../x".into(),
                ..kind_of(FileKind::Symlink)
            },
        );
        for number in 0..330 {
            let dir = if number < 40 { ROOT } else { outer };
            let ino = make(real, dir, &format!("{number}"), kind_of(FileKind::Regular)).ino;
            if number % 30 == 0 {
                real.call(Call::Link {
                    ino,
                    to_dir: inner,
                    to_name: format!("{number}").into(),
                })
                .unwrap();
                real.call(Call::SetXattr {
                    ino,
                    name: "user.a".into(),
                    value: "b".into(),
                    mode: XattrMode::Set,
                })
                .unwrap();
            }
        }
        // user::rwx, group::---, other::---
        let acl =
            [[1, 7], [4, 0], [0x20, 0]].map(|[tag, bits]| [tag, 0, bits, 0, 255, 255, 255, 255]);
        let value = [&[2, 0, 0, 0], acl.as_flattened()].concat().into();
        real.call(Call::SetXattr {
            ino: ROOT,
            name: AclKind::Default.xattr().into(),
            value,
            mode: XattrMode::Set,
        })
        .unwrap();
        let (expected, id) = (
            describe(real, ROOT, &mut BTreeMap::new()),
            snapshot(real, SOURCE),
        );
        assert_eq!(expected.len(), 1 + 2 * (3 + 330 + 11));
        real.call(Call::Unlink {
            dir: ROOT,
            name: "0".into(),
        })
        .unwrap();
        real.split_at(
            1,
            &[
                Place::new(ROOT.bucket(), 100),
                Place::new(CLONE.root().bucket(), 150),
            ],
        );
        clone(real, id, CLONE, seed);
        assert_eq!(
            describe(real, CLONE.root(), &mut BTreeMap::new()),
            expected,
            "seed {seed}"
        );
        for _ in 0..6 {
            real.pass(Duration::from_millis(500));
        }
        for name in ["a", "b", "c", "d", "e"] {
            assert_eq!(
                make(real, CLONE.root(), name, kind_of(FileKind::Regular)).mode & 0o077,
                0,
                "the default ACL applies"
            );
        }
    }
}

fn change_at_random(real: &mut Real, rng: &mut Rng, file: File, expected: &mut Vec<u8>) {
    let mut position = || below(rng, 3) * MIB + [0, 0, 100, 5000, MIB - 100][below(rng, 5)];
    let (at, len) = (position(), 1 + position() / 2);
    let mut allocate = |mode| {
        real.call(Call::Allocate {
            ino: file.0,
            handle: file.1,
            offset: at as u64,
            len: len as u64,
            mode,
        })
        .unwrap()
    };
    match below(rng, 8) {
        0 | 1 => {
            truncate(real, file, at);
            resize(expected, at);
        }
        2 => {
            allocate(AllocateMode::Punch);
            let [from, to] = [at, at + len].map(|it| it.min(expected.len()));
            expected[from..to].copy_from_slice(&vec![0; to - from]);
        }
        3 => drop(allocate(AllocateMode::KeepSize)),
        _ => {
            let data = vec![u8::try_from(1 + below(rng, 255)).unwrap(); len];
            write(real, file, at, &data);
            resize(expected, expected.len().max(at + len));
            expected[at..at + len].copy_from_slice(&data);
        }
    }
}

/// `Vec::resize` is slow in an unoptimised build.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

#[test]
fn generations_of_clones_never_affect_each_other() {
    for seed in polyfs_seeds::wanted(0..16) {
        let (real, rng) = (&mut cluster(), &mut Rng::new(seed));
        let mut files = vec![(open(real, ROOT, "f"), Vec::new())];
        for (from, to) in [(1, 2), (2, 3), (3, 4)].map(|(from, to)| (VolumeId(from), VolumeId(to)))
        {
            for (file, expected) in &mut files {
                for _ in 0..3 {
                    change_at_random(real, rng, *file, expected);
                    assert!(read(real, *file, 0, u32::MAX) == *expected, "seed {seed}");
                }
            }
            let id = snapshot(real, from);
            clone(real, id, to, seed);
            files.push((open(real, to.root(), "f"), files[files.len() - 1].1.clone()));
            for (file, expected) in &files {
                assert!(read(real, *file, 0, u32::MAX) == *expected, "seed {seed}");
            }
        }
        sweep(real, Sweep::purge(&[VolumeId(3)].into()));
        assert_consistent(real);
    }
}

#[test]
fn a_long_chunk_map_is_copied_in_pages() {
    let real = &mut cluster();
    let source = open(real, ROOT, "f");
    for chunk in 0..600_usize {
        write(real, source, (2 * chunk + 1) * MIB, &chunk.to_le_bytes());
    }
    for (from, to) in [(SOURCE, CLONE), (CLONE, VolumeId(3))] {
        let id = snapshot(real, from);
        clone(real, id, to, 0);
    }
    let copy @ (ino, handle) = open(real, VolumeId(3).root(), "f");
    for chunk in 0..600_usize {
        assert_eq!(
            read(real, copy, (2 * chunk + 1) * MIB, 2)[..],
            chunk.to_le_bytes()[..2]
        );
    }
    assert_eq!(
        real.call(Call::Seek {
            ino,
            handle,
            offset: 0,
            what: SeekWhat::Data
        }),
        Ok(Reply::Offset(MIB as u64))
    );
    truncate(real, copy, 20 * MIB);
    assert_eq!(attr(real.call(Call::GetAttr { ino })).allocated, 10 * 4096);
}

#[test]
fn a_chunk_is_copied_once_and_a_late_copy_undoes_no_write() {
    let (real, _, copy) = &mut cloned_file(&vec![1; 3 * MIB]);
    real.payload_bytes = 0;
    for offset in [MIB, MIB + 2] {
        write(real, *copy, offset, &[2]);
        sync(real);
    }
    let [op] = &unshares(real)[..] else {
        panic!("{:?}", unshares(real))
    };
    assert_eq!(real.payload_bytes, 2);
    real.apply(
        Space::Data,
        CommandBody::Data(op.clone()),
        &vec![1; MIB].into(),
    );
    assert_eq!(read(real, *copy, MIB - 1, 5)[..], [1, 2, 1, 2, 1]);
}

#[test]
fn a_write_waits_for_an_unavailable_origin() {
    let (real, _, copy) = &mut cloned_file(&[1; 9000]);
    real.unreadable_chunk = Some(0);
    write(real, *copy, 1, &[2]);
    let id = real.start(Call::Sync {
        ino: copy.0,
        handle: Some(copy.1),
        data_only: false,
    });
    real.pass(Duration::from_millis(500));
    assert_eq!(real.take_outcome(id), None);
    real.unreadable_chunk = None;
    real.pass(Duration::from_secs(1));
    assert_eq!(real.take_outcome(id), Some(Ok(Reply::Done)));
    assert_eq!(read(real, *copy, 0, 3)[..], [1, 2, 1]);
}

#[test]
fn the_last_chunk_survives_a_takeover_and_hides_its_tail() {
    for is_taken_over in [false, true] {
        let real = &mut cluster();
        let source = open(real, ROOT, "f");
        write(real, source, 0, &[1; 9000]);
        truncate(real, source, 8000);
        let id = snapshot(real, SOURCE);
        clone(real, id, CLONE, 0);
        if is_taken_over {
            let entries = region::offline::entries(
                &real.first_region().0,
                Places::ALL,
                CLONE.root(),
                Cookie::START,
            )
            .unwrap();
            real.apply(
                Space::Meta,
                CommandBody::Meta(MetaOp::Takeover {
                    ino: entries[0].2,
                    dead: SessionId(9),
                }),
                &Bytes::new(),
            );
        }
        let copy = open(real, CLONE.root(), "f");
        truncate(real, copy, 9000);
        assert_eq!(read(real, copy, 7999, 2)[..], [1, 0]);
    }
}

#[test]
fn a_late_import_brings_no_file_back() {
    let real = &mut cluster();
    open(real, ROOT, "f");
    let id = snapshot(real, SOURCE);
    let sent = clone(real, id, CLONE, 0);
    real.call(Call::Unlink {
        dir: CLONE.root(),
        name: "f".into(),
    })
    .unwrap();
    sweep(
        real,
        Sweep::seal(ImportSeal {
            last: VolumeId(3),
            open: [CLONE].into(),
        }),
    );
    real.split(1, &[100]);
    for request in sent
        .into_iter()
        .filter(|it| matches!(it.body, RequestBody::MetaOp(_)))
    {
        assert_eq!(
            send(real, request.place, request.body).0,
            Err(FsError::ReadOnly)
        );
    }
}

#[test]
fn a_token_reads_only_what_its_files_still_borrow() {
    let (real, source, copy) = &mut cloned_file(&vec![1; 2 * MIB]);
    let rights = |volume| {
        Some(Rights {
            volume,
            read_only: false,
        })
    };
    real.rights = rights(CLONE);
    write(real, *copy, MIB - 1, &[2]);
    sync(real);
    assert_eq!(read(real, *copy, MIB - 2, 3)[..], [1, 2, 1]);
    let origin = region::offline::origin(&real.first_region().0, copy.0, 1)
        .unwrap()
        .unwrap();
    let refused = Answer::Refused(Refusal::Fenced);
    for (volume, ino, chunk, is_allowed) in [
        (CLONE, copy.0, 1, true),
        (CLONE, copy.0, 0, false),
        (CLONE, source.0, 1, false),
        (VolumeId(3), copy.0, 1, false),
    ] {
        let query = origin.read(Borrower { ino, at: None }, chunk, 0, 1);
        let (answer, _) = real.request(Space::Data, Place(0), query.into(), rights(volume));
        assert_eq!(answer != refused, is_allowed, "{answer:?}");
    }
    let Some(DataOp::Unshare {
        mut chunk,
        fence,
        len,
        ..
    }) = unshares(real).pop()
    else {
        panic!("nothing was copied")
    };
    chunk.version += 7;
    let again = RequestBody::DataOp(DataOp::Unshare {
        chunk,
        fence,
        origin,
        len,
    });
    assert_eq!(
        real.request(Space::Data, Place(0), again, rights(CLONE)).0,
        refused
    );
}
