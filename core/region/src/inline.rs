//! The records of a file's inline content (P9).
//!
//! The database rounds a large value up to a power of two, and rewrites it whole. Longer content is therefore stored in
//! records that each fill one page. A change rewrites only those that differ, and a snapshot keeps only those.

use alloc::vec::Vec;

use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{INLINE_BYTES_MAX, SMALL_INLINE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key;

/// The length of every record but the last, unless the content is small enough for one. The rest of a page is for the key.
const RECORD_BYTES: usize = 4032;
const _: () = assert!(INLINE_BYTES_MAX / RECORD_BYTES < u8::MAX as usize);

fn records(state: &dyn KvRead, ino: Ino) -> Result<Vec<Vec<u8>>, KvError> {
    let mut records = Vec::new();
    for number in 0..=u8::MAX {
        let Some(record) = state.get(&key::inline(ino, number))? else {
            break;
        };
        let is_last = record.len() != RECORD_BYTES;
        records.push(record);
        if is_last {
            break;
        }
    }
    Ok(records)
}

/// A file's inline content or a link's target, if it has a record.
pub(super) fn get(state: &dyn KvRead, ino: Ino) -> Result<Option<Vec<u8>>, KvError> {
    let records = records(state, ino)?;
    Ok((!records.is_empty()).then(|| records.concat()))
}

/// Whether a file has inline bytes, which take precedence over chunk 0.
pub(super) fn has_bytes(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    let first = state.get(&key::inline(ino, 0))?;
    Ok(first.is_some_and(|it| !it.is_empty()))
}

/// Replaces a file's inline content. Empty content has an empty record.
pub(super) fn put(state: &mut dyn Kv, ino: Ino, content: &[u8]) -> Result<(), KvError> {
    if content.len() <= SMALL_INLINE_BYTES_MAX {
        return replace(state, ino, &[content]);
    }
    replace(state, ino, &Vec::from_iter(content.chunks(RECORD_BYTES)))
}

/// Deletes a file's inline content or a link's target.
pub(super) fn delete(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    // `recover` plans on an extract, which has only the keys of the later records.
    let (_, end) = key::prefix(&key::inline(ino, 0));
    for (later, _) in state.scan(&key::inline(ino, 1), &end, usize::MAX)? {
        state.delete(&later)?;
    }
    state.delete(&key::inline(ino, 0))
}

fn replace(state: &mut dyn Kv, ino: Ino, new: &[&[u8]]) -> Result<(), KvError> {
    let old = records(state, ino)?;
    for (number, index) in (0..=u8::MAX).zip(0..old.len().max(new.len())) {
        match new.get(index) {
            Some(record) if old.get(index).is_some_and(|it| it == record) => {}
            Some(record) => state.put(&key::inline(ino, number), record)?,
            None => state.delete(&key::inline(ino, number))?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use polyfs_schema::attr::{FileKind, NewInode};
    use polyfs_schema::ids::{Fence, VolumeId};
    use polyfs_schema::inline::InlineEdit;
    use polyfs_schema::place::{Places, Salt};
    use polyfs_schema::recovery::Extract;
    use polyfs_schema::request::{Answer, ContentEffects, ContentOp};
    use polyfs_schema::stored::Stored as _;
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::volume::Tally;

    use super::*;
    use crate::clock::EntryContext;
    use crate::inode::{self, Inode};
    use crate::mem::MemKv;
    use crate::offline::Patch;
    use crate::{budgeted_inline_bytes, content, inode_usage};

    const FILE: Ino = Ino(7);

    /// The record of a new file after it was filled with `len` bytes, unless that was refused.
    fn filled(volume: VolumeId, len: usize) -> Option<Vec<u8>> {
        let (mut state, time) = (MemKv::default(), Timestamp::default());
        let new = NewInode {
            kind: FileKind::Regular,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: bytes::Bytes::new(),
        };
        let inode = Inode::new(&new, Salt(0), Ino(1), volume, time);
        inode::put(&mut state, FILE, &inode).unwrap();
        let places = Places::ALL;
        let cx = EntryContext { places, time };
        let op = ContentOp::EditInline(InlineEdit::replacing(vec![1; len].into(), time));
        let effects = ContentEffects::default();
        let answer = content::change_with(&mut state, cx, FILE, Fence(0), &op, Some(&effects));
        matches!(answer, Ok(Answer::Meta(Ok(_))))
            .then(|| inode::expect(&state, FILE).unwrap().to_stored())
    }

    #[test]
    fn a_volume_with_a_pool_keeps_only_small_files_inline() {
        let pooled = VolumeId::DEFAULT.next(true).unwrap();
        assert!(filled(pooled, 4096).is_some());
        assert!(filled(pooled, 4097).is_none());
    }

    #[test]
    fn the_budget_grows_with_the_inodes_and_small_files_take_none_of_it() {
        let add = |tally: &mut Tally, record: &[u8]| {
            tally.replace(None, Some(inode_usage(record)));
            tally.replace_inline(0, budgeted_inline_bytes(record));
        };
        let [small, large] = [4096, 32 << 10].map(|len| filled(VolumeId::DEFAULT, len).unwrap());
        let (mut tally, mut files) = (Tally::default(), 0_u64);
        while !tally.is_inline_full() {
            add(&mut tally, &large);
            files += 1;
        }
        assert_eq!(files, (16_u64 << 20).div_ceil(28 << 10));
        (0..7).for_each(|_| add(&mut tally, &small));
        assert!(!tally.is_inline_full());
    }

    #[test]
    fn an_append_rewrites_only_the_last_record() {
        let mut state = MemKv::default();
        put(&mut state, FILE, &vec![1; 30_000]).unwrap();
        let mut patch = Patch::new(&state);
        put(&mut patch, FILE, &vec![1; 30_100]).unwrap();
        assert_eq!(get(&patch, FILE).unwrap(), Some(vec![1; 30_100]));
        assert!(patch.into_edits().into_keys().eq([key::inline(FILE, 7)]));
    }

    #[test]
    fn a_repair_deletes_all_records_although_its_extract_has_no_content() {
        let mut state = MemKv::default();
        put(&mut state, FILE, &vec![1; 30_000]).unwrap();
        let extract = Extract::of(&state).unwrap();
        let mut patch = Patch::new(&extract);
        delete(&mut patch, FILE).unwrap();
        assert!(patch.into_edits().keys().eq(state.pairs().keys()));
    }
}
