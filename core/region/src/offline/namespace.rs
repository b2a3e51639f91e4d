//! Rebuilds one consistent tree from metadata regions that disagree.
//!
//! Entries without an inode are removed, inodes without a path move to `lost+found`, and link counts, parents and
//! fragments are recomputed. No inode is deleted.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::key::Kind;
use polyfs_schema::kv::{Kv as _, KvError};
use polyfs_schema::master_state::Volume;
use polyfs_schema::place::{Ino, NameHash, Place, Places, Salt};

use super::repair::{Draft, Repairs, at};
use super::{Paths, all, decode, ino_in};
use crate::entry::{self, Entry, Fragment};
use crate::inode::{self, Inode};

struct Tree<'d, 'a> {
    meta: &'d mut [Draft<'a>],
    repairs: &'d mut Repairs,
    salt: Salt,
    /// The inodes that were not deleted.
    inodes: SortedMap<Ino, Inode>,
    /// For each named inode, the directory and key of one entry.
    names: SortedMap<Ino, (Ino, Vec<u8>)>,
    paths: Paths,
}

/// Repairs the tree, and returns its paths. `gaps` are the ranges without a surviving replica.
pub(super) fn repair(
    meta: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    gaps: &[Places],
    salt: Salt,
    repairs: &mut Repairs,
) -> Result<Paths, KvError> {
    let (mut inodes, mut entries) = (SortedMap::new(), Vec::new());
    let mut paths = Paths::new(volumes.iter().map(|(_, volume)| volume.root).collect());
    for (label, volume) in volumes
        .iter()
        .filter(|(_, it)| it.id != polyfs_schema::ids::VolumeId::DEFAULT)
    {
        paths.label_root(volume.root, label);
    }
    for Draft { region, state } in meta.iter() {
        for (key, value) in all(state, Kind::Inode, region.places)? {
            inodes.insert(ino_in(&key)?, decode::<Inode>(&value)?);
        }
        for (key, value) in all(state, Kind::Entry, region.places)? {
            let (dir, entry) = (ino_in(&key)?, decode::<Entry>(&value)?);
            paths.insert(dir, &entry);
            entries.push((dir, key, entry));
        }
    }
    inodes.retain(|_, inode| inode.nlink > 0);
    let names = SortedMap::new();
    let mut tree = Tree {
        meta,
        repairs,
        salt,
        inodes,
        names,
        paths,
    };
    tree.remove_dangling(entries)?;
    tree.break_cycles()?;
    for (_, volume) in volumes {
        if !tree.inodes.contains_key(&volume.root) {
            tree.make_directory(volume, volume.root, 0o755)?;
        }
        tree.adopt_unnamed(volume)?;
    }
    tree.recount()?;
    for (ino, inode) in &tree.inodes {
        let is_cut = gaps
            .iter()
            .any(|gap| gap.overlap(ino.bucket().places()).is_some());
        if is_directory(inode) && is_cut && inode.salt != salt {
            tree.repairs.incomplete.push(tree.paths.of(*ino));
        }
    }
    Ok(tree.paths)
}

fn is_directory(inode: &Inode) -> bool {
    inode.kind == FileKind::Directory
}

impl Tree<'_, '_> {
    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        let place = polyfs_schema::key::place_of(key).expect("an entry has a place");
        at(self.meta, place)?.state.delete(key)
    }

    fn remove_dangling(&mut self, mut entries: Vec<(Ino, Vec<u8>, Entry)>) -> Result<(), KvError> {
        // Half of a rename leaves a directory with two names. The one that its inode agrees with comes first, and stays.
        entries.sort_by_cached_key(|(dir, _, entry)| {
            self.inodes
                .get(&entry.child)
                .is_none_or(|child| child.parent != *dir)
        });
        for (dir, key, entry) in entries {
            let is_second =
                entry.kind == FileKind::Directory && self.names.contains_key(&entry.child);
            let has_child = self
                .inodes
                .get(&entry.child)
                .is_some_and(|it| it.kind == entry.kind);
            if has_child && !is_second && self.inodes.get(&dir).is_some_and(is_directory) {
                self.paths.insert(dir, &entry);
                self.names.insert(entry.child, (dir, key));
            } else {
                self.repairs
                    .removed
                    .push(self.paths.of_entry(dir, &entry.name));
                self.delete(&key)?;
            }
        }
        Ok(())
    }

    fn break_cycles(&mut self) -> Result<(), KvError> {
        let mut visited = SortedSet::new();
        let directories: SortedSet<Ino> = self.names.values().map(|(dir, _)| *dir).collect();
        for mut dir in directories {
            let mut walk = Vec::new();
            while let Some((parent, _)) = self.names.get(&dir).filter(|_| visited.insert(dir)) {
                walk.push(dir);
                dir = *parent;
            }
            if walk.contains(&dir)
                && let Some((_, key)) = self.names.remove(&dir)
            {
                self.delete(&key)?;
            }
        }
        Ok(())
    }

    /// Creates the root of a volume, or a directory in it with the root's owner.
    fn make_directory(&mut self, volume: &Volume, ino: Ino, mode: u16) -> Result<(), KvError> {
        let (uid, gid) = self
            .inodes
            .get(&volume.root)
            .map_or((0, 0), |root| (root.uid, root.gid));
        let new = NewInode {
            kind: FileKind::Directory,
            mode,
            uid,
            gid,
            rdev: 0,
            target: Bytes::new(),
        };
        let state = &mut at(self.meta, ino.place())?.state;
        let made = inode::create(
            state,
            &new,
            self.salt,
            (volume.root, volume.id),
            self.repairs.last_change,
        )?;
        inode::put(state, ino, &made)?;
        self.inodes.insert(ino, made);
        inode::claim_number(state, ino)
    }

    /// Names `child` in `dir`, with a numeric suffix if the name is taken.
    fn link(&mut self, dir: Ino, wanted: &str, child: Ino) -> Result<(), KvError> {
        let (salt, kind) = (self.inodes[&dir].salt, self.inodes[&child].kind);
        let mut entry = Entry {
            name: String::from(wanted).into_bytes(),
            child,
            kind,
        };
        for suffix in 1_u64.. {
            let state = &mut at(self.meta, NameHash::of(salt, &entry.name).place(dir))?.state;
            if entry::find(state, dir, salt, &entry.name)?.is_none()
                && entry::insert(state, dir, salt, &entry)?
            {
                break;
            }
            entry.name = format!("{wanted}.{suffix}").into_bytes();
        }
        self.paths.insert(dir, &entry);
        Ok(())
    }

    fn adopt_unnamed(&mut self, volume: &Volume) -> Result<(), KvError> {
        let unnamed = self.inodes.iter().filter(|(ino, inode)| {
            inode.volume == volume.id && **ino != volume.root && !self.names.contains_key(ino)
        });
        let unnamed: Vec<Ino> = unnamed.map(|(ino, _)| *ino).collect();
        if unnamed.is_empty() {
            return Ok(());
        }
        let place = volume.root.place();
        let home = inode::next_number(&at(self.meta, place)?.state, place)?;
        let home =
            home.ok_or_else(|| KvError::Failed("no inode number is left for lost+found".into()))?;
        // Private: the lost directories above these files may have restricted access to them.
        self.make_directory(volume, home, 0o700)?;
        self.link(volume.root, "lost+found", home)?;
        for ino in unnamed {
            self.link(home, &format!("#{}", ino.0), ino)?;
            self.repairs.adopted.push(self.paths.of(ino));
        }
        Ok(())
    }

    fn recount(&mut self) -> Result<(), KvError> {
        // The fragment beside a directory's inode has the default ACL that programs see.
        let mut acls = SortedMap::new();
        for (dir, _) in self.inodes.iter().filter(|(_, inode)| is_directory(inode)) {
            let home = at(self.meta, dir.place())?;
            let fragment = entry::fragment(&home.state, home.region.places, *dir)?;
            acls.extend(fragment.and_then(|it| Some((*dir, it.default_acl?))));
        }
        let (mut links, mut parents) = (SortedMap::<Ino, u32>::new(), SortedMap::new());
        for draft in self.meta.iter_mut() {
            let mut counts = SortedMap::new();
            for (key, value) in all(&draft.state, Kind::Entry, draft.region.places)? {
                let (dir, entry) = (ino_in(&key)?, decode::<Entry>(&value)?);
                *counts.entry(dir).or_default() += 1;
                if entry.kind == FileKind::Directory {
                    parents.insert(entry.child, dir);
                    *links.entry(dir).or_default() += 1;
                } else {
                    *links.entry(entry.child).or_default() += 1;
                }
            }
            recount_fragments(draft, &self.inodes, &counts, &acls)?;
        }
        for (ino, inode) in &mut self.inodes {
            let nlink = links.get(ino).copied().unwrap_or(0) + 2 * u32::from(is_directory(inode));
            let parent = parents.get(ino).copied().unwrap_or(inode.parent);
            if (inode.nlink, inode.parent) != (nlink, parent) {
                (inode.nlink, inode.parent) = (nlink, parent);
                inode::put(&mut at(self.meta, ino.place())?.state, *ino, inode)?;
            }
        }
        Ok(())
    }
}

/// A region has one fragment for each live directory whose bucket it overlaps, and no other.
fn recount_fragments(
    draft: &mut Draft<'_>,
    inodes: &SortedMap<Ino, Inode>,
    counts: &SortedMap<Ino, u64>,
    acls: &SortedMap<Ino, Bytes>,
) -> Result<(), KvError> {
    let (state, places) = (&mut draft.state, draft.region.places);
    for (key, _) in all(state, Kind::Fragment, places)? {
        if !inodes.get(&ino_in(&key)?).is_some_and(is_directory) {
            state.delete(&key)?;
        }
    }
    let first = Ino::new(Place::new(Place(places.start).bucket(), 0), 0);
    let near = inodes
        .range(first..)
        .take_while(|(ino, _)| ino.bucket().places().start < places.end);
    for (dir, inode) in near.filter(|(_, inode)| is_directory(inode)) {
        let entries = counts.get(dir).copied().unwrap_or(0);
        let stored = entry::fragment(state, places, *dir)?;
        let default_acl = acls.get(dir).cloned();
        if stored
            .as_ref()
            .is_none_or(|it| it.entries != entries || it.default_acl != default_acl)
        {
            let fragment = Fragment {
                entries,
                default_acl,
                ..stored.unwrap_or_else(|| Fragment::of(inode))
            };
            entry::put_fragment(state, places, *dir, &fragment)?;
        }
    }
    Ok(())
}
