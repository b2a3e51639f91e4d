//! The name under which the kernel last got each inode.
//!
//! A replay must leave a name alone while the kernel holds it with its current inode. An inode that the kernel caches, and
//! that is missing here, may be under any name. So forgetting is always safe.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};

use fuser::INodeNo;
use parking_lot::Mutex;
use polyfs_schema::attr::{Attr, FileKind};

/// At this many, all are forgotten.
const INODES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(crate) struct ToldNames {
    is_enabled: AtomicBool,
    /// The hash of a directory and a name, by inode.
    names: Mutex<HashMap<u64, u64>>,
    hasher: RandomState,
}

impl ToldNames {
    pub(super) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::SeqCst);
        *self.names.lock() = HashMap::new();
    }

    fn change(&self, change: impl FnOnce(&mut HashMap<u64, u64>)) {
        if self.is_enabled.load(Ordering::SeqCst) {
            change(&mut self.names.lock());
        }
    }

    /// A reply is about to give the kernel this inode under this name.
    pub(super) fn tell(&self, number: INodeNo, attr: &Attr, dir: INodeNo, name: &[u8]) {
        match attr.nlink > 1 && attr.kind != FileKind::Directory {
            true => self.forget(number),
            false => self.set(number, dir, name),
        }
    }

    pub(crate) fn set(&self, number: INodeNo, dir: INodeNo, name: &[u8]) {
        self.change(|names| {
            if names.len() >= INODES_MAX {
                names.clear();
            }
            names.insert(number.0, self.hasher.hash_one((dir.0, name)));
        });
    }

    pub(crate) fn forget(&self, number: INodeNo) {
        self.change(|names| {
            names.remove(&number.0);
        });
    }

    /// A local rename moves a name in the kernel, and its request does not say whose.
    pub(crate) fn forget_all(&self) {
        self.change(|names| *names = HashMap::new());
    }

    /// Whether the kernel last got the inode under this name; `None` if that is unknown.
    pub(crate) fn is_at(&self, number: INodeNo, dir: INodeNo, name: &[u8]) -> Option<bool> {
        let told = *self.names.lock().get(&number.0)?;
        Some(told == self.hasher.hash_one((dir.0, name)))
    }
}
