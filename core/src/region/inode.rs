//! Inodes as a region stores them.
//!
//! Owns the record, its numbers, and its outward view. What changes it is the business of steps, attributes and content.

use alloc::string::ToString as _;

use super::entry::{self, Fragment};
use super::fences;
use super::key::{self, Kind};
use super::kv::{Kv, KvError, KvRead};
use super::record;
use crate::attr::{self, Attr, FileKind, NewInode};
use crate::ids::{Fence, VolumeId};
use crate::limits::{BLOCK_BYTES, CHUNK_BYTES};
use crate::place::{Bucket, Ino, Place, Places, Salt};
use crate::planted;
use crate::schema::records::Blocks;
pub(super) use crate::schema::records::Inode;
use crate::time::Timestamp;

impl Inode {
    pub(super) fn new(
        new: &NewInode,
        salt: Salt,
        parent: Ino,
        volume: VolumeId,
        time: Timestamp,
    ) -> Self {
        let is_dir = new.kind == FileKind::Directory;
        Self {
            kind: new.kind,
            mode: new.mode,
            nlink: if is_dir { 2 } else { 1 },
            uid: new.uid,
            gid: new.gid,
            rdev: new.rdev,
            size: new.target.len() as u64,
            mapped: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            change: 1,
            content: 1,
            fence: Fence(0),
            volume,
            salt,
            parent,
            cut: None,
            blocks: Blocks::Untracked,
        }
    }

    /// Its bytes were overwritten at a time that is told only now.
    pub(super) fn overwritten(&mut self, time: Timestamp) {
        // A time ahead of all changes was set (utimensat(2)), and ends with the next one.
        let ends = self.mtime > self.ctime && time > self.ctime;
        self.mtime = if ends { time } else { self.mtime.max(time) };
        // What happened to it since (rename(2) waits for nobody) was later: that time stays, or tar(1) sees a change.
        self.change += 1;
        self.ctime = self.ctime.max(time);
        self.drop_set_id();
    }

    /// Something about it changed, at `time`; whoever compares times of change sees it, be a clock behind.
    pub(super) fn touch(&mut self, time: Timestamp) {
        self.change += 1;
        self.ctime = if time > self.ctime {
            time
        } else {
            self.ctime.next()
        };
    }

    /// Set-id bits do not survive a change of content or owner.
    pub(super) fn drop_set_id(&mut self) {
        self.mode = attr::without_set_id(self.kind, self.mode);
    }

    /// Bytes of storage. Inline content counts in sectors. Without a block count, the chunk map gives an estimate.
    pub(super) fn allocated(&self) -> u64 {
        if let Blocks::Dense(count) | Blocks::Sparse(count) = self.blocks {
            let bytes = count.saturating_mul(BLOCK_BYTES);
            return match self.mapped {
                0 => bytes.min(self.size.next_multiple_of(512)),
                _ => bytes,
            };
        }
        let mapped = self.mapped.saturating_mul(CHUNK_BYTES);
        match self.kind {
            FileKind::Regular if self.mapped == 0 => self.size.min(4096).next_multiple_of(512),
            FileKind::Regular => {
                let whole = self.size.div_ceil(CHUNK_BYTES);
                if self.mapped > whole {
                    mapped
                } else {
                    mapped.min(self.size.next_multiple_of(4096))
                }
            }
            FileKind::Directory => 4096,
            FileKind::Symlink
            | FileKind::Fifo
            | FileKind::Socket
            | FileKind::CharDevice
            | FileKind::BlockDevice => 0,
        }
    }

    /// What the outside sees; of a directory together with its fragment here.
    pub(super) fn attr(&self, ino: Ino, fragment: Option<&Fragment>) -> Attr {
        Attr {
            ino,
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: fragment.map_or(self.size, |fragment| fragment.entries),
            allocated: self.allocated(),
            atime: self.atime,
            // Set with the inode's, and by every change of a name, also when that was set ahead.
            mtime: fragment.map_or(self.mtime, |fragment| fragment.mtime),
            ctime: fragment.map_or(self.ctime, |fragment| self.ctime.max(fragment.ctime)),
            btime: self.btime,
            change: self.change,
            fence: self.fence,
            volume: self.volume,
            salt: self.salt,
            parent: self.parent,
        }
    }
}

pub(super) fn get(state: &dyn KvRead, ino: Ino) -> Result<Option<Inode>, KvError> {
    record::read(state, "inode", &key::of_inode(Kind::Inode, ino))
}

/// An inode as it is made here: whatever is in doubt, it is not.
pub(super) fn made(
    state: &dyn KvRead,
    new: &NewInode,
    salt: Salt,
    (parent, volume): (Ino, VolumeId),
    time: Timestamp,
) -> Result<Inode, KvError> {
    let fence = fences::last(state)?;
    Ok(Inode {
        fence,
        ..Inode::new(new, salt, parent, volume, time)
    })
}

/// An inode that must be there: its absence was ruled out before.
pub(super) fn expect(state: &dyn KvRead, ino: Ino) -> Result<Inode, KvError> {
    get(state, ino)?.ok_or_else(|| KvError::Corrupt(alloc::format!("inode {ino:?} is missing")))
}

pub(super) fn put(state: &mut dyn Kv, ino: Ino, inode: &Inode) -> Result<(), KvError> {
    record::write(state, &key::of_inode(Kind::Inode, ino), inode)
}

pub(super) fn delete(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    state.delete(&key::of_inode(Kind::Inode, ino))
}

/// The attributes of an inode that lives here.
pub(super) fn attr(
    state: &dyn KvRead,
    places: Places,
    ino: Ino,
    inode: &Inode,
) -> Result<Attr, KvError> {
    let fragment = match inode.kind {
        FileKind::Directory => entry::fragment(state, places, ino)?,
        FileKind::Regular
        | FileKind::Symlink
        | FileKind::Fifo
        | FileKind::Socket
        | FileKind::CharDevice
        | FileKind::BlockDevice => None,
    };
    Ok(inode.attr(ino, fragment.as_ref()))
}

/// The next inode number at a place; counted per bucket, never reused (P4). None when the bucket has none left: an entry
/// that found no number would stop every replica that applies it.
pub(super) fn next_number(state: &dyn KvRead, place: Place) -> Result<Option<Ino>, KvError> {
    let next = counter(state, place.bucket())?;
    Ok((next < u32::MAX).then(|| Ino::new(place, next)))
}

/// Numbers up to that of `ino` are taken in its bucket.
pub(super) fn claim_number(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    if planted!("number_given_twice") {
        return Ok(());
    }
    let number = u32::try_from(ino.0 & 0xffff_ffff).expect("masked to 32 bits");
    let next = number.checked_add(1);
    let next =
        next.ok_or_else(|| KvError::Failed("a bucket has run out of inode numbers".to_string()))?;
    if counter(state, ino.bucket())? < next {
        record::write(state, &key::counter(ino.bucket()), &next)?;
    }
    Ok(())
}

pub(super) fn counter(state: &dyn KvRead, bucket: Bucket) -> Result<u32, KvError> {
    Ok(record::read(state, "counter", &key::counter(bucket))?.unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::mem::MemKv;

    #[test]
    fn a_bucket_that_has_no_number_left_says_so_before_one_is_claimed() {
        let mut state = MemKv::default();
        let place = Place::new(Bucket(5), 1);
        claim_number(&mut state, Ino::new(place, u32::MAX - 2)).expect("memory");
        let last = next_number(&state, place).expect("memory");
        let last = last.expect("one is left");
        claim_number(&mut state, last).expect("it may be claimed");
        assert_eq!(next_number(&state, place).expect("memory"), None);
    }
}
