//! Pins version 1 of the format. `POLYFS_ADD_GOLDEN=1` creates the files in `testdata/` if they are missing.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use polyfs_mirror::Directory;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Ino;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::volume::VolumeSettings;

use super::volume::PAGE;
use super::*;
use crate::Error;
use crate::format::{
    Blob, ChunkRecord, ChunkSource, Document, EntryKind, EntryRecord, Journal, Manifest, Pack,
    PackId, PackList, Record, put,
};

const PACK: Pack = Pack {
    id: PackId { run: 1, number: 2 },
    file_bytes: 3,
    tag: [4; 16],
    used_bytes: 5,
};
const BLOB: Blob = Blob {
    digest: [6; 32],
    pack: PACK.id,
    offset: 7,
    stored_bytes: 8,
    length: 9,
};
const SNAPSHOT: SnapshotId = SnapshotId {
    cluster: ClusterId(10),
    era: VolumeEra {
        volume: VolumeId(11),
        era: Era(12),
    },
    nonce: 13,
};

fn may_add(path: &Path) -> bool {
    std::env::var_os("POLYFS_ADD_GOLDEN").is_some() && !path.exists()
}

fn compare(name: &str, actual: &[u8]) {
    let path = Path::new("testdata").join(name);
    if may_add(&path) {
        fs::create_dir_all("testdata").unwrap();
        fs::write(&path, actual).unwrap();
    }
    assert!(
        fs::read(&path).unwrap() == actual,
        "the format of {name} changed"
    );
    crate::exercise_decoders(actual);
    for end in 0..actual.len() {
        crate::exercise_decoders(&actual[..end]);
        crate::exercise_decoders(&[&actual[..end], &[0xfb], &actual[end + 1..]].concat());
    }
}

fn frames(document: &impl Document) -> Vec<u8> {
    let mut bytes = Vec::new();
    document.write(&mut bytes);
    bytes
}

#[test]
fn every_record_matches_its_golden_bytes() {
    let chunk = ChunkRecord {
        number: 14,
        length: 15_000,
        pages: PageMask::of(0..3),
        source: Some(ChunkSource {
            ino: Ino(16),
            version: 17,
            origin: Some(SNAPSHOT.era),
        }),
        base: Some(BLOB),
        patches: vec![(PageMask::of(1..2), BLOB)],
    };
    let (path, target) = (Bytes::from_static(b"path"), Bytes::from_static(b"target"));
    let kinds = [
        EntryKind::Directory,
        EntryKind::Symlink(target.clone()),
        EntryKind::Fifo,
        EntryKind::Socket,
        EntryKind::CharDevice(18),
        EntryKind::BlockDevice(19),
        EntryKind::File { size: 20 },
    ];
    let mut segment = Vec::new();
    for kind in kinds {
        let entry = EntryRecord {
            path: path.clone(),
            kind,
            mode: 21,
            uid: 22,
            gid: 23,
            atime: time(24),
            mtime: time(25),
            ctime: time(26),
            btime: time(27),
            xattrs: vec![(path.clone(), target.clone())],
        };
        put(&mut segment, &Record::Entry(entry));
    }
    put(&mut segment, &Record::Chunk(chunk.clone()));
    put(&mut segment, &Record::HardLink { path, target });
    compare("segment", &segment);

    let mut options = VolumeOptions::default();
    (options.quota.bytes, options.quota.files) = (Some(28), Some(29));
    (options.settings, options.erasure_after) = (VolumeSettings(3), Some(Duration::from_secs(30)));
    options.schedule.0.insert(Interval(31), 32);
    let summary = Summary {
        id: "0123456789ab".into(),
        entries: 33,
        bytes: 34,
        added_bytes: 35,
        ..Summary::new(NAME, SNAPSHOT, time(36), options)
    };
    let (packs, segments) = (vec![PACK], vec![BLOB]);
    compare(
        "manifest",
        &frames(&Manifest {
            summary,
            packs,
            segments,
        }),
    );
    let (snapshot, pack, chunks) = (SNAPSHOT, PACK, vec![chunk]);
    compare(
        "journal",
        &frames(&Journal {
            snapshot,
            pack,
            chunks,
        }),
    );
    let (time, packs) = (time(37), vec![PACK.id]);
    compare("pack-list", &frames(&PackList { time, packs }));
}

#[test]
fn a_repository_of_version_1_restores_and_accepts_backups() {
    let (target, mut source) = (new_target(false), Source::new());
    source
        .volume
        .write("d/file", 0, &b"compressible ".repeat(2000));
    source.volume.write("inline", 0, b"small");
    source.volume.link("inline", "d/link");
    source.back_up(&target);
    let first = source.volume.tree();
    source.volume.write("d/file", PAGE + 1, b"a patch");
    source.back_up(&target);
    let root = Path::new("testdata/v1");
    if may_add(root) {
        for (path, content) in target.files() {
            let path = root.join(path.to_string());
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }
    let repository = Repository::open(Arc::new(Directory::new(root)), &passphrase()).unwrap();
    repository.check_owner(CLUSTER).unwrap();
    assert!(
        crate::verify(&repository, None, None, &|_, _| {})
            .unwrap()
            .is_clean()
    );
    let backups = repository.list(Some(NAME)).unwrap().backups;
    assert_eq!(backups.len(), 2);
    for (backup, expected) in backups.iter().zip([first, source.volume.tree()]) {
        let restore = Restore::prepare(&repository, Some(&backup.id), None, EntryPath::default());
        let mut sink = Collector::default();
        restore
            .unwrap()
            .run(&repository, &mut sink, Duration::MAX, &|_| {})
            .unwrap();
        assert!(sink.tree() == expected);
    }
    let copy = new_target(false);
    for dir in ["", "backups/", "owner/", "packs/0/"] {
        let entries = fs::read_dir(root.join(dir)).unwrap().map(|it| it.unwrap());
        for file in entries.filter(|it| it.path().is_file()) {
            copy.put(
                &format!("{dir}{}", file.file_name().display()),
                &fs::read(file.path()).unwrap(),
            );
        }
    }
    let (id, _) = source.back_up(&copy);
    assert_eq!(verify(&copy).intact.len(), 3);
    // The data is reused, and the file list gets its two copies.
    let mut added = paths(&copy, "packs/");
    added.retain(|it| !root.join(it).exists());
    assert!(
        added.len() == 2 && !added.iter().any(|it| is_data_pack(it)),
        "{added:?}"
    );
    copy.delete(&added[0]);
    assert_restores(&copy, &id, &source.volume.tree());
}

#[test]
fn a_later_version_asks_for_an_upgrade() {
    let (target, cipher) = (new_target(false), polyfs_briefcase::Cipher::generate());
    target.put(
        "key",
        &cipher
            .key_file(b"polyfs-backup 2\n", &passphrase(), 2)
            .unwrap(),
    );
    assert!(matches!(
        Source::new().try_back_up(&target),
        Err(Error::NewerFormat)
    ));
}

#[test]
fn any_range_of_a_pack_is_read_from_the_fetched_parts() {
    const BLOCK: u32 = 64 << 10;
    let target = new_target(false);
    let repository = Repository::init(target.clone(), &passphrase()).unwrap();
    let content = noise(0, 10 * BLOCK as usize);
    target.put(&PACK.id.path(), &repository.encrypt(&content).unwrap());
    let edges = [
        0,
        1,
        BLOCK - 1,
        BLOCK,
        6 * BLOCK,
        6 * BLOCK + 1,
        9 * BLOCK,
        10 * BLOCK,
    ];
    let blob = |offset: u32, end: u32| Blob {
        digest: blake3::hash(&content[offset as usize..end as usize]).into(),
        pack: PACK.id,
        offset,
        stored_bytes: end - offset,
        length: end - offset,
    };
    let warm = crate::packs::PackReader::new(&repository);
    for (index, start) in edges.into_iter().enumerate() {
        for end in edges.into_iter().skip(index + 1) {
            let cold = crate::packs::PackReader::new(&repository);
            let blobs = [blob(start, end), blob(0, 5), blob(start, end)];
            for (reader, blobs) in [(&cold, &blobs[..1]), (&warm, &blobs[..])] {
                assert!(reader.read_each(blobs).unwrap().iter().all(|it| it.is_ok()));
                assert!(reader.bad_packs().is_empty());
            }
        }
    }
}
