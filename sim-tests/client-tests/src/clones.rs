//! Clones, against real regions. One mount uses all volumes, by their inode numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use polyfs_master::volume::{CopyRequest, Sweep, TreeCopy};
use polyfs_region::{self as region, audit};
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, NewInode};
use polyfs_schema::command::CommandBody;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, SessionId, VolumeId};
use polyfs_schema::kv::KvRead;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino, Place, Places, Salt};
use polyfs_schema::request::{Answer, DataOp, MetaOp, Refusal, RequestBody, Space};
use polyfs_schema::security::Rights;
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::vfs::{AllocateMode, Call, Reply, SeekWhat, XattrMode};
use polyfs_schema::volume::{Borrower, ImportSeal};

use crate::calls::{self, File, attr, new_inode};
use crate::cluster::{Cluster, META, ROOT};
use crate::rng::Rng;

const MIB: usize = 1 << 20;
const SOURCE: VolumeId = VolumeId::DEFAULT;
const CLONE: VolumeId = VolumeId(2);

fn setup() -> Cluster {
    Cluster::at(Level::BASE)
}

fn make(cluster: &mut Cluster, dir: Ino, name: &str, new: NewInode) -> Attr {
    attr(cluster.call(Call::Make {
        dir,
        name: name.into(),
        new,
    }))
}

fn open(cluster: &mut Cluster, dir: Ino, name: &str) -> File {
    calls::created(cluster.call(calls::create(dir, name)))
}

fn write(cluster: &mut Cluster, file: File, offset: usize, data: &[u8]) {
    let (offset, data) = (Some(offset as u64), Bytes::copy_from_slice(data));
    cluster.call(calls::write(file, offset, data)).unwrap();
}

fn read(cluster: &mut Cluster, file: File, offset: usize, size: u32) -> Bytes {
    calls::data(cluster.call(calls::read(file, offset as u64, size)))
}

fn truncate(cluster: &mut Cluster, (ino, _): File, size: usize) {
    cluster.call(calls::truncate(ino, size as u64)).unwrap();
}

fn sync(cluster: &mut Cluster) {
    cluster.call(Call::SYNC_MOUNT).unwrap();
}

/// Takes a volume's first snapshot.
fn snapshot(cluster: &mut Cluster, volume: VolumeId) -> VolumeEra {
    sync(cluster);
    // The master would make the mount close its open tails, as it also does after a second.
    cluster.pass(Duration::from_secs(2));
    let id = VolumeEra {
        volume,
        era: Era(0),
    };
    for space in [Space::Meta, Space::Data] {
        for state in cluster.states(space) {
            region::snapshot::era::raise(state, id.next()).unwrap();
        }
    }
    id
}

fn send(
    cluster: &mut Cluster,
    place: Place,
    body: RequestBody,
) -> (Result<polyfs_schema::request::MetaReply, FsError>, Places) {
    match cluster.request(Space::Meta, place, body, None) {
        (Answer::Meta(result), held) => (result, held),
        other => panic!("{other:?}"),
    }
}

fn sweep(cluster: &mut Cluster, mut sweep: Sweep) {
    while let Some(op) = sweep.operation() {
        let (reply, held) = send(cluster, op.place, RequestBody::MetaOp(MetaOp::Volume(op)));
        sweep.advance(&reply.unwrap(), held);
    }
}

/// Two masters copy at once, with reordered requests and lost responses, until one is done. Returns all that they sent.
fn clone(cluster: &mut Cluster, from: VolumeEra, to: VolumeId, seed: u64) -> Vec<CopyRequest> {
    let (mut rng, mut sent) = (Rng::new(seed), Vec::new());
    let mut masters = [(); 2].map(|()| (TreeCopy::new(from, from.volume.root(), to), Vec::new()));
    loop {
        let (copy, in_flight) = &mut masters[rng.below(2)];
        in_flight.extend(std::iter::from_fn(|| copy.poll_request()));
        if in_flight.is_empty() {
            break;
        }
        let request: CopyRequest = in_flight.swap_remove(rng.below(in_flight.len()));
        let response = send(cluster, request.place, request.body.clone());
        assert!(response.0.is_ok(), "{response:?}");
        copy.on_reply(request.id, (rng.below(5) > 0).then_some(response));
        sent.push(request);
    }
    sweep(
        cluster,
        Sweep::close_imports(ImportSeal {
            last: to,
            ..ImportSeal::default()
        }),
    );
    assert_consistent(cluster);
    sent
}

fn assert_consistent(cluster: &mut Cluster) {
    let states: Vec<_> = cluster
        .states(Space::Meta)
        .map(|it| &*it as &dyn KvRead)
        .collect();
    assert_eq!(audit::meta(&states), Ok(Vec::new()));
}

/// A source file with this content, and its clone.
fn cloned_file(content: &[u8]) -> (Cluster, File, File) {
    let mut cluster = setup();
    let source = open(&mut cluster, ROOT, "f");
    write(&mut cluster, source, 0, content);
    let id = snapshot(&mut cluster, SOURCE);
    clone(&mut cluster, id, CLONE, 0);
    let copy = open(&mut cluster, CLONE.root(), "f");
    (cluster, source, copy)
}

fn unshares(cluster: &Cluster) -> Vec<DataOp> {
    let unshare = |body: &CommandBody| match body {
        CommandBody::Data(op @ DataOp::Unshare { .. }) => Some(op.clone()),
        _ => None,
    };
    cluster.trace.entries.iter().filter_map(unshare).collect()
}

/// Describes a tree, with its inodes numbered in order of discovery.
fn describe(cluster: &mut Cluster, ino: Ino, numbers: &mut BTreeMap<Ino, u64>) -> Vec<String> {
    let next = numbers.len() as u64;
    let number = *numbers.entry(ino).or_insert(next);
    let found = attr(cluster.call(Call::GetAttr { ino }));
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
        cluster.call(Call::ReadLink { ino }),
        cluster.call(Call::GetXattr {
            ino,
            name: "user.a".into(),
        }),
    );
    let mut lines = vec![format!(
        "{shown:?} {target:?} {value:?} {:?}",
        cluster.call(Call::ListXattr { ino })
    )];
    if shown.kind != FileKind::Directory {
        return lines;
    }
    let Ok(Reply::Opened(handle)) = cluster.call(Call::OpenDir { ino }) else {
        panic!("cannot open {ino:?}")
    };
    let mut cookie = Cookie::DOT_DOT;
    while let Ok(Reply::Entries(entries)) = cluster.call(Call::ReadDir {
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
            lines.extend(describe(cluster, entry.ino, numbers));
        }
    }
    lines
}

#[test]
fn a_tree_is_copied_once_with_its_links_and_attributes() {
    for seed in polyfs_seeds::wanted(0..3) {
        let cluster = &mut setup();
        let outer = make(
            cluster,
            ROOT,
            "outer",
            new_inode(FileKind::Directory, 0o755),
        )
        .ino;
        let inner = make(
            cluster,
            outer,
            "inner",
            new_inode(FileKind::Directory, 0o755),
        )
        .ino;
        make(
            cluster,
            inner,
            "symlink",
            NewInode {
                target: "../x".into(),
                ..new_inode(FileKind::Symlink, 0o755)
            },
        );
        for number in 0..330 {
            let dir = if number < 40 { ROOT } else { outer };
            let ino = make(
                cluster,
                dir,
                &format!("{number}"),
                new_inode(FileKind::Regular, 0o755),
            )
            .ino;
            if number % 30 == 0 {
                cluster
                    .call(Call::Link {
                        ino,
                        to_dir: inner,
                        to_name: format!("{number}").into(),
                    })
                    .unwrap();
                cluster
                    .call(Call::SetXattr {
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
        cluster
            .call(Call::SetXattr {
                ino: ROOT,
                name: AclKind::Default.xattr().into(),
                value,
                mode: XattrMode::Set,
            })
            .unwrap();
        let (expected, id) = (
            describe(cluster, ROOT, &mut BTreeMap::new()),
            snapshot(cluster, SOURCE),
        );
        assert_eq!(expected.len(), 1 + 2 * (3 + 330 + 11));
        cluster.call(calls::unlink(ROOT, "0")).unwrap();
        cluster.split(&[
            Place::new(ROOT.bucket(), 100),
            Place::new(CLONE.root().bucket(), 150),
        ]);
        clone(cluster, id, CLONE, seed);
        assert_eq!(
            describe(cluster, CLONE.root(), &mut BTreeMap::new()),
            expected,
            "seed {seed}"
        );
        for _ in 0..6 {
            cluster.pass(Duration::from_millis(500));
        }
        for name in ["a", "b", "c", "d", "e"] {
            assert_eq!(
                make(
                    cluster,
                    CLONE.root(),
                    name,
                    new_inode(FileKind::Regular, 0o755)
                )
                .mode
                    & 0o077,
                0,
                "the default ACL applies"
            );
        }
    }
}

/// Returns the number of requests until the copy is done or has made `limit`. It loses the responses that are then due.
fn run_copy(cluster: &mut Cluster, copy: &mut TreeCopy, rng: &mut Rng, limit: usize) -> usize {
    let mut in_flight = Vec::<CopyRequest>::new();
    for count in 0..limit {
        in_flight.extend(std::iter::from_fn(|| copy.poll_request()));
        if in_flight.is_empty() {
            return count;
        }
        let request = in_flight.remove(rng.below(in_flight.len().min(4)));
        copy.on_reply(request.id, Some(send(cluster, request.place, request.body)));
    }
    for request in in_flight.into_iter().filter(|_| rng.below(2) == 0) {
        send(cluster, request.place, request.body).0.unwrap();
    }
    limit
}

#[test]
fn a_copy_resumes_from_its_progress() {
    let (cluster, rng) = (&mut setup(), &mut Rng::new(1));
    let mut dirs = vec![ROOT];
    for number in 0..450 {
        let (dir, name) = (dirs[rng.below(dirs.len()) / 2], number.to_string());
        if number < 100 {
            dirs.push(make(cluster, dir, &name, new_inode(FileKind::Directory, 0o755)).ino);
            continue;
        }
        let home = if number < 370 { ROOT } else { dir };
        let ino = make(cluster, home, &name, new_inode(FileKind::Regular, 0o644)).ino;
        if number % 70 == 0 {
            let (to_dir, to_name) = (dirs[number / 7], format!("link{number}").into());
            cluster
                .call(Call::Link {
                    ino,
                    to_dir,
                    to_name,
                })
                .unwrap();
        }
    }
    let file = open(cluster, ROOT, "data");
    write(cluster, file, 0, &[1; 100_000]);
    let id = snapshot(cluster, SOURCE);
    let expected = describe(cluster, ROOT, &mut BTreeMap::new());
    cluster.split(&[Place::new(ROOT.bucket(), 100)]);
    let whole = run_copy(
        cluster,
        &mut TreeCopy::new(id, ROOT, CLONE),
        rng,
        usize::MAX,
    );
    // For each clone, the percentages of the work after which masters stop, and whether too many directories have links.
    let cases: [(&[usize], bool); 5] = [
        (&[1, 20, 20, 20], false),
        (&[80], false),
        (&[99], false),
        (&[40, 40], true),
        (&[99], true),
    ];
    for (volume, (stops, overflows)) in (3..).map(VolumeId).zip(cases) {
        let mut copy = TreeCopy::new(id, ROOT, volume);
        for percent in stops {
            run_copy(cluster, &mut copy, rng, whole * percent / 100);
            let mut progress = copy.progress().unwrap();
            progress.linked.take_if(|_| overflows);
            copy = TreeCopy::new(id, ROOT, volume);
            copy.resume(&progress);
        }
        let rest = run_copy(cluster, &mut copy, rng, usize::MAX);
        let found = describe(cluster, volume.root(), &mut BTreeMap::new());
        assert_eq!(found, expected, "the resumed clone differs: {stops:?}");
        assert_eq!(copy.into_borrowed(), Some([id].into()));
        assert!(
            overflows || stops.len() > 1 || rest < whole / 2,
            "{rest} of {whole} requests remained after {stops:?}"
        );
    }
    assert_consistent(cluster);
}

fn change_at_random(cluster: &mut Cluster, rng: &mut Rng, file: File, expected: &mut Vec<u8>) {
    let mut position = || rng.below(3) * MIB + [0, 0, 100, 5000, MIB - 100][rng.below(5)];
    let (at, len) = (position(), 1 + position() / 2);
    let mut allocate = |mode| {
        cluster
            .call(calls::allocate(file, at as u64, len as u64, mode))
            .unwrap()
    };
    match rng.below(8) {
        0 | 1 => {
            truncate(cluster, file, at);
            resize(expected, at);
        }
        2 => {
            allocate(AllocateMode::Punch);
            let [from, to] = [at, at + len].map(|it| it.min(expected.len()));
            expected[from..to].copy_from_slice(&vec![0; to - from]);
        }
        3 => drop(allocate(AllocateMode::KeepSize)),
        _ => {
            let data = vec![u8::try_from(1 + rng.below(255)).unwrap(); len];
            write(cluster, file, at, &data);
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
        let (cluster, rng) = (&mut setup(), &mut Rng::new(seed));
        let mut files = vec![(open(cluster, ROOT, "f"), Vec::new())];
        for (from, to) in [(1, 2), (2, 3), (3, 4)].map(|(from, to)| (VolumeId(from), VolumeId(to)))
        {
            for (file, expected) in &mut files {
                for _ in 0..3 {
                    change_at_random(cluster, rng, *file, expected);
                    assert!(
                        read(cluster, *file, 0, u32::MAX) == *expected,
                        "seed {seed}"
                    );
                }
            }
            let id = snapshot(cluster, from);
            clone(cluster, id, to, seed);
            files.push((
                open(cluster, to.root(), "f"),
                files[files.len() - 1].1.clone(),
            ));
            for (file, expected) in &files {
                assert!(
                    read(cluster, *file, 0, u32::MAX) == *expected,
                    "seed {seed}"
                );
            }
        }
        sweep(cluster, Sweep::purge(&[VolumeId(3)].into()));
        assert_consistent(cluster);
    }
}

#[test]
fn a_long_chunk_map_is_copied_in_pages() {
    let cluster = &mut setup();
    let source = open(cluster, ROOT, "f");
    for chunk in 0..600_usize {
        write(cluster, source, (2 * chunk + 1) * MIB, &chunk.to_le_bytes());
    }
    for (from, to) in [(SOURCE, CLONE), (CLONE, VolumeId(3))] {
        let id = snapshot(cluster, from);
        clone(cluster, id, to, 0);
    }
    let copy @ (ino, handle) = open(cluster, VolumeId(3).root(), "f");
    for chunk in 0..600_usize {
        assert_eq!(
            read(cluster, copy, (2 * chunk + 1) * MIB, 2)[..],
            chunk.to_le_bytes()[..2]
        );
    }
    assert_eq!(
        cluster.call(Call::Seek {
            ino,
            handle,
            offset: 0,
            what: SeekWhat::Data
        }),
        Ok(Reply::Offset(MIB as u64))
    );
    truncate(cluster, copy, 20 * MIB);
    assert_eq!(
        attr(cluster.call(Call::GetAttr { ino })).allocated,
        10 * 4096
    );
}

#[test]
fn a_chunk_is_copied_once_and_a_late_copy_undoes_no_write() {
    let (cluster, _, copy) = &mut cloned_file(&vec![1; 3 * MIB]);
    cluster.trace.payload_bytes = 0;
    for offset in [MIB, MIB + 2] {
        write(cluster, *copy, offset, &[2]);
        sync(cluster);
    }
    let [op] = &unshares(cluster)[..] else {
        panic!("{:?}", unshares(cluster))
    };
    assert_eq!(cluster.trace.payload_bytes, 2);
    cluster.apply(
        SessionId::CLUSTER,
        CommandBody::Data(op.clone()),
        &vec![1; MIB].into(),
    );
    assert_eq!(read(cluster, *copy, MIB - 1, 5)[..], [1, 2, 1, 2, 1]);
}

#[test]
fn a_write_waits_for_an_unavailable_origin() {
    let (cluster, _, copy) = &mut cloned_file(&[1; 9000]);
    cluster.faults.unreadable_chunk = Some(0);
    write(cluster, *copy, 1, &[2]);
    let id = cluster.start(calls::fsync(copy.0, Some(copy.1)));
    cluster.pass(Duration::from_millis(500));
    assert_eq!(cluster.take_outcome(id), None);
    cluster.faults.unreadable_chunk = None;
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.take_outcome(id), Some(Ok(Reply::Done)));
    assert_eq!(read(cluster, *copy, 0, 3)[..], [1, 2, 1]);
}

#[test]
fn the_last_chunk_survives_a_takeover_and_hides_its_tail() {
    for is_taken_over in [false, true] {
        let cluster = &mut setup();
        let source = open(cluster, ROOT, "f");
        write(cluster, source, 0, &[1; 9000]);
        truncate(cluster, source, 8000);
        let id = snapshot(cluster, SOURCE);
        clone(cluster, id, CLONE, 0);
        if is_taken_over {
            let entries = region::offline::entries(
                &cluster.region(META).state,
                Places::ALL,
                CLONE.root(),
                Cookie::START,
            )
            .unwrap();
            cluster.apply(
                SessionId::CLUSTER,
                CommandBody::Meta(MetaOp::Takeover {
                    ino: entries[0].2,
                    dead: SessionId(9),
                }),
                &Bytes::new(),
            );
        }
        let copy = open(cluster, CLONE.root(), "f");
        truncate(cluster, copy, 9000);
        assert_eq!(read(cluster, copy, 7999, 2)[..], [1, 0]);
    }
}

#[test]
fn a_late_import_brings_no_file_back() {
    let cluster = &mut setup();
    open(cluster, ROOT, "f");
    let id = snapshot(cluster, SOURCE);
    let sent = clone(cluster, id, CLONE, 0);
    cluster.call(calls::unlink(CLONE.root(), "f")).unwrap();
    sweep(
        cluster,
        Sweep::close_imports(ImportSeal {
            last: VolumeId(3),
            open: [CLONE].into(),
        }),
    );
    cluster.split_root(&[100]);
    for request in sent
        .into_iter()
        .filter(|it| matches!(it.body, RequestBody::MetaOp(_)))
    {
        assert_eq!(
            send(cluster, request.place, request.body).0,
            Err(FsError::ReadOnly)
        );
    }
}

#[test]
fn a_token_reads_only_what_its_files_still_borrow() {
    let (cluster, source, copy) = &mut cloned_file(&vec![1; 2 * MIB]);
    let rights = |volume| {
        Some(Rights {
            volume,
            read_only: false,
        })
    };
    cluster.rights = rights(CLONE);
    write(cluster, *copy, MIB - 1, &[2]);
    sync(cluster);
    assert_eq!(read(cluster, *copy, MIB - 2, 3)[..], [1, 2, 1]);
    let origin = region::offline::origin(&cluster.region(META).state, copy.0, 1)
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
        let (answer, _) = cluster.request(Space::Data, Place(0), query.into(), rights(volume));
        assert_eq!(answer != refused, is_allowed, "{answer:?}");
    }
    let Some(DataOp::Unshare {
        mut chunk,
        fence,
        len,
        ..
    }) = unshares(cluster).pop()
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
        cluster
            .request(Space::Data, Place(0), again, rights(CLONE))
            .0,
        refused
    );
}
