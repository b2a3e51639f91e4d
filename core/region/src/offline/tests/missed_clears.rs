//! Repairs of files whose data survivor may have missed the clearing of a truncated tail.

use core::ops::Range;

use polyfs_schema::request::{Answer, ContentEffects, ContentOp};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::*;
use crate::lost;
use crate::snapshot::{era, old_records};

const FILE: Ino = ino(1, 2);
const END: u32 = 1 << 20;

/// One file, changed as a client changes it.
struct File {
    regions: Vec<MemKv>,
    chunk: ChunkName,
}

impl File {
    /// It has 20,000 bytes.
    fn new() -> Self {
        let mut regions = empty();
        run(&mut regions, &make(ROOT, FILE, FileKind::Regular));
        region::raise_level(&mut regions[DATA], Level(8)).unwrap();
        let chunk = ChunkName {
            ino: FILE,
            version: 0,
            number: 0,
        };
        let mut file = Self { regions, chunk };
        file.change(
            &ContentOp::Allocate {
                first: 0,
                count: 1,
                size: None,
            },
            0..0,
        );
        file.map_chunk();
        file.write(0..20_000);
        file
    }

    fn map_chunk(&mut self) {
        self.chunk.version = runs::list(&self.regions[0], FILE, 0, 1, 1).unwrap()[0].version;
    }

    fn inode(&self) -> inode::Inode {
        inode::expect(&self.regions[0], FILE).unwrap()
    }

    fn change(&mut self, op: &ContentOp, filled: Range<u64>) {
        let cx = EntryContext {
            places: descriptors()[0].places,
            time: Timestamp::default(),
        };
        let effects = ContentEffects {
            filled: vec![(filled.start, filled.end)],
            ..ContentEffects::default()
        };
        let fence = self.inode().fence;
        let answer = old_records::preserving(&mut self.regions[0], |state| {
            crate::content::change_with(state, cx, FILE, fence, op, Some(&effects))
        });
        assert!(matches!(answer, Ok(Answer::Meta(Ok(_)))), "{answer:?}");
    }

    fn apply(&mut self, op: &DataOp, len: usize) {
        let answer = data::apply(
            &mut self.regions[DATA],
            Timestamp::default(),
            op,
            &vec![7; len].into(),
        );
        assert!(matches!(answer, Ok(Answer::Data(Ok(_)))), "{answer:?}");
    }

    fn write(&mut self, range: Range<u32>) {
        let (chunk, fence, offset) = (self.chunk, self.inode().fence, range.start);
        self.apply(
            &DataOp::Write {
                chunk,
                fence,
                offset,
            },
            range.len(),
        );
        let (size, mtime) = (range.end.into(), Timestamp::default());
        self.change(
            &ContentOp::Commit {
                written: vec![(0, 1)],
                size,
                mtime,
            },
            offset.into()..size,
        );
    }

    /// Truncates the file, and clears the tail as before it grows.
    fn truncate(&mut self, offset: u32) {
        let size = offset.into();
        self.change(&ContentOp::Truncate { size }, 0..0);
        let (chunk, len) = (self.chunk, END - offset);
        let inode::Inode {
            fence,
            change: serial,
            ..
        } = self.inode();
        self.apply(
            &DataOp::ClearTail {
                chunk,
                fence,
                offset,
                len,
                serial,
            },
            0,
        );
        self.change(&ContentOp::TailCleared { size, serial }, 0..0);
    }

    fn enter_era(&mut self, era: u64) {
        let (volume, era) = (VolumeId::DEFAULT, Era(era));
        for region in [0, DATA] {
            era::raise(&mut self.regions[region], VolumeEra { volume, era }).unwrap();
        }
    }

    fn copy(&self, region: usize) -> (usize, MemKv) {
        (region, self.regions[region].clone())
    }

    /// The file after a recovery in which one region has only this earlier copy.
    fn recovered(&self, (region, survivor): &(usize, MemKv)) -> Self {
        let mut regions = self.regions.clone();
        regions[*region] = survivor.clone();
        Self {
            regions: repaired(&regions).0,
            chunk: self.chunk,
        }
    }

    fn lost(&self, snapshot: Option<u64>) -> Vec<(u32, u32)> {
        let ranges = lost::ranges(&self.regions[DATA], &self.chunk, snapshot.map(Era), 0..END);
        ranges
            .unwrap()
            .iter()
            .map(|it| (it.start, it.end))
            .collect()
    }
}

#[test]
fn a_tail_is_lost_exactly_if_the_survivor_missed_its_clearing() {
    let mut file = File::new();
    // As in a database's journal, each truncation is to the same size.
    for _ in 0..3 {
        let lagging = file.copy(DATA);
        file.truncate(5000);
        let cleared = file.copy(DATA);
        file.write(5000..20_000);
        let lost = file.recovered(&lagging).lost(None);
        assert_eq!(lost, [(5000, 20_480)], "truncated bytes are exposed");
        assert_eq!(file.recovered(&cleared).lost(None), []);
        assert_eq!(file.recovered(&file.copy(DATA)).lost(None), []);
    }
}

#[test]
fn holes_stay_readable_unless_the_survivor_has_truncated_bytes_there() {
    let mut file = File::new();
    let lagging = file.copy(DATA);
    file.truncate(5000);
    file.write(40_960..41_000);
    assert_eq!(
        file.recovered(&lagging).lost(None),
        [(5000, 20_480), (40_960, 45_056)]
    );
}

#[test]
fn the_lowest_missed_truncation_counts_however_many_follow() {
    let (mut file, mut copies) = (File::new(), Vec::new());
    for offset in (5000..17_000).step_by(1000) {
        copies.push((file.copy(DATA), offset));
        file.truncate(offset);
        file.write(offset..20_000);
    }
    for (index, (lagging, offset)) in copies.iter().enumerate() {
        // The first five are merged.
        let expected = if index < 5 { 5000 } else { *offset };
        assert_eq!(file.recovered(lagging).lost(None), [(expected, 20_480)]);
    }
}

#[test]
fn only_later_snapshots_lose_the_tail_also_when_the_live_file_has_freed_the_chunk() {
    let mut file = File::new();
    let lagging = file.copy(DATA);
    for (era, offset) in [(1, 9000), (2, 5000)] {
        file.enter_era(era);
        file.truncate(offset);
        file.write(offset..20_000);
    }
    file.enter_era(3);
    file.change(&ContentOp::Truncate { size: 0 }, 0..0);
    assert_eq!(file.regions[0].get(&key::tail_clears(FILE, 0)), Ok(None));
    let clears = TailClears::of(&file.regions[0], &file.chunk).unwrap();
    let salvaged = [0, 1, 2].map(|era| {
        clears
            .first_missed(&lagging.1, &file.chunk, Some(Era(era)))
            .unwrap()
    });
    assert_eq!(salvaged, [None, Some(9000), Some(5000)]);
    let after = file.recovered(&lagging);
    assert_eq!(after.lost(Some(0)), []);
    assert_eq!(after.lost(Some(1)), [(9000, 20_480)]);
    assert_eq!(after.lost(Some(2)), [(5000, 9000), (9000, 20_480)]);

    file.apply(&DataOp::delete(vec![file.chunk], &[]), 0);
    assert_eq!(
        file.regions[DATA].get(&key::last_tail_clear(&file.chunk)),
        Ok(None)
    );
    assert_eq!(file.recovered(&file.copy(DATA)).lost(Some(2)), []);
}

#[test]
fn a_second_recovery_keeps_what_was_rewritten() {
    let mut file = File::new();
    let lagging = file.copy(DATA);
    file.truncate(5000);
    file.write(5000..20_000);
    let mut file = file.recovered(&lagging);
    file.write(5000..20_480);
    assert_eq!(file.recovered(&file.copy(DATA)).lost(None), []);
}

#[test]
fn serials_still_rise_after_the_metadata_went_back() {
    let mut file = File::new();
    let stale_metadata = file.copy(0);
    for _ in 0..3 {
        file.truncate(5000);
        file.write(5000..20_000);
    }
    let mut file = file.recovered(&stale_metadata);
    let lagging = file.copy(DATA);
    file.truncate(5000);
    file.write(5000..6000);
    assert_eq!(file.recovered(&lagging).lost(None), [(5000, 20_480)]);
}

#[test]
fn a_rewritten_placeholder_loses_its_truncated_tail_too() {
    let mut file = File::new().recovered(&(DATA, MemKv::default()));
    region::raise_level(&mut file.regions[DATA], Level(8)).unwrap();
    file.map_chunk();
    file.write(0..20_000);
    let lagging = file.copy(DATA);
    file.truncate(5000);
    file.write(5000..6000);
    assert_eq!(file.recovered(&lagging).lost(None), [(5000, END)]);
}
