//! The work for a sparse file follows its data. Reading the holes of these files would take many minutes.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use tempfile::TempDir;

use super::{names, path};
use crate::{
    Directory, Engine, Event, FileJournal, Observer, Options, Remote, Report, Scope, base::Change,
    memory::Memory,
};

const TIB: u64 = 1 << 40;

/// Counts the blocks and holes that are copied, and cancels the round if they are too many.
#[derive(Default)]
struct Pieces(AtomicU64);

impl Observer for Pieces {
    fn event(&self, event: Event<'_>) {
        let is_piece = matches!(event, Event::Transferred(_));
        self.0.fetch_add(is_piece.into(), Ordering::Relaxed);
    }

    fn cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 100
    }
}

fn round(top: &Path, right: Arc<dyn Remote>, two_way: bool) -> Report {
    let (journal, base) = FileJournal::open(&top.join("state")).unwrap();
    let left = Arc::new(Directory::new(top.join("left")));
    let options = Options {
        two_way,
        ..Options::new("test")
    };
    let engine = Engine::new(left, right, base, Box::new(journal), options);
    engine
        .unwrap()
        .round(Scope::Full, &Pieces::default())
        .unwrap()
}

fn sync(top: &Path) -> Report {
    let report = round(top, Arc::new(Directory::new(top.join("right"))), true);
    assert!(report.is_complete(), "{report:?}");
    report
}

fn image(size: u64) -> (TempDir, File) {
    let top = TempDir::new().unwrap();
    for side in ["left", "right"] {
        fs::create_dir(top.path().join(side)).unwrap();
    }
    let file = File::create_new(top.path().join("left/image")).unwrap();
    file.set_len(size).unwrap();
    file.write_all_at(b"boot", 0).unwrap();
    (top, file)
}

fn word_at(path: &Path, offset: u64) -> [u8; 4] {
    let mut word = [0; 4];
    File::open(path)
        .unwrap()
        .read_exact_at(&mut word, offset)
        .unwrap();
    word
}

#[test]
fn a_thin_image_travels_both_ways() {
    let (top, file) = image(TIB);
    let [left, right] = ["left/image", "right/image"].map(|it| top.path().join(it));
    file.write_all_at(b"data", TIB / 2 + 4094).unwrap();
    sync(top.path());
    assert_eq!(&word_at(&right, TIB / 2 + 4094), b"data");
    let copy = File::options().write(true).open(&right).unwrap();
    copy.write_all_at(b"back", TIB - 4).unwrap();
    sync(top.path());
    let words = [0, TIB / 2 + 4094, TIB - 4].map(|it| word_at(&left, it));
    assert_eq!(words.concat(), b"bootdataback");
    for metadata in [left, right].map(|it| fs::metadata(it).unwrap()) {
        assert_eq!(metadata.len(), TIB);
        assert!(metadata.blocks() < 2048, "{metadata:?}");
    }
}

#[test]
fn a_target_without_holes_gets_the_other_files() {
    let (top, _file) = image(TIB);
    fs::write(top.path().join("left/note"), "note").unwrap();
    let target = Arc::new(Memory::new());
    let report = round(top.path(), target.clone(), false);
    assert_eq!(names(&target), ["note"]);
    let [failed] = &report.failed[..] else {
        panic!("{report:?}");
    };
    assert!(failed.reason.contains("1023 GiB of holes"), "{failed:?}");
}

#[test]
fn a_touched_file_still_matches_the_plain_hash_of_an_earlier_release() {
    let (top, file) = image(20 << 20);
    sync(top.path());
    let mut base = FileJournal::load(&top.path().join("state")).unwrap();
    let mut record = *base.record(&path("image")).unwrap();
    let plain = blake3::hash(&fs::read(top.path().join("left/image")).unwrap());
    assert_ne!(plain, record.content.hash);
    record.content.hash = plain.into();
    base.apply(Change::Record(path("image"), Some(record)));
    fs::write(top.path().join("state"), base.encode()).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fs::remove_file(top.path().join("right/image")).unwrap();
    sync(top.path());
    assert!(
        !top.path().join("left/image").exists(),
        "the touch counted as an edit"
    );
}
