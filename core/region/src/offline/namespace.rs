//! Rebuilds one consistent tree from metadata regions that disagree.
//!
//! Entries without an inode are removed, inodes without a path move to `lost+found`, and link counts, parents and
//! fragments are recomputed. No inode is deleted.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv as _, KvError, Pair};
use polyfs_schema::master_state::Volume;
use polyfs_schema::place::{Ino, NameHash, Place, Places, Salt};
use polyfs_schema::records::key::Kind;

use super::repair::{Draft, Repairs, at};
use super::{PathIndex, Paths, Scan, decode, ino_in};
use crate::entry::{self, Entry, Fragment};
use crate::inode::{self, Inode};
use crate::numbers;
use crate::spill::{Scratch, SpillMap};

struct Tree<'d, 'a> {
    meta: &'d mut [Draft<'a>],
    repairs: &'d mut Repairs,
    salt: Salt,
    scratch: &'d Scratch,
    /// For each named inode, the key of one entry. It is empty if that entry has been removed since.
    names: SpillMap,
    /// The directories that have entries.
    occupied: SpillMap,
    /// The directory that was last added to `occupied`.
    last_occupied: Option<Ino>,
    paths: PathIndex,
}

/// A position in the records of one kind in all regions.
struct Records {
    kind: Kind,
    region: usize,
    scan: Option<Scan>,
}

impl Records {
    const fn of(kind: Kind) -> Self {
        Self {
            kind,
            region: 0,
            scan: None,
        }
    }

    fn next(&mut self, meta: &[Draft<'_>]) -> Result<Option<Pair>, KvError> {
        while let Some(Draft { region, state }) = meta.get(self.region) {
            let scan = self
                .scan
                .get_or_insert_with(|| Scan::of(self.kind, region.places));
            if let Some(pair) = scan.next(state)? {
                return Ok(Some(pair));
            }
            (self.region, self.scan) = (self.region + 1, None);
        }
        Ok(None)
    }
}

/// As in fsck, only the first volume has no label, until a restore gives its name to another.
fn labelled_roots(volumes: &[(String, Volume)]) -> Paths {
    let mut roots = Paths::new(volumes.iter().map(|(_, volume)| volume.root).collect());
    for (label, volume) in volumes {
        if volume.id != VolumeId::DEFAULT || label != "default" {
            roots.label_root(volume.root, label);
        }
    }
    roots
}

/// Repairs the tree, and returns its paths. `gaps` are the ranges without a surviving replica.
pub(super) fn repair(
    meta: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    gaps: &[Places],
    salt: Salt,
    repairs: &mut Repairs,
    scratch: &Scratch,
) -> Result<PathIndex, KvError> {
    let roots = labelled_roots(volumes);
    let mut tree = Tree {
        meta,
        repairs,
        salt,
        scratch,
        names: SpillMap::new(scratch),
        occupied: SpillMap::new(scratch),
        last_occupied: None,
        paths: PathIndex::new(roots, scratch),
    };
    tree.name_directories()?;
    tree.remove_dangling()?;
    tree.break_cycles()?;
    let mut unnamed = tree.unnamed()?;
    for (_, volume) in volumes {
        if tree.inode(volume.root)?.is_none() {
            tree.make_directory(volume, volume.root, 0o755)?;
        }
        tree.adopt(volume, unnamed.remove(&volume.id).unwrap_or_default())?;
    }
    let directories = tree.list_directories(gaps)?;
    tree.recount(&directories)?;
    Ok(tree.paths)
}

fn is_directory(inode: &Inode) -> bool {
    inode.kind == FileKind::Directory
}

/// The key of an inode in a [`SpillMap`].
const fn id(ino: Ino) -> [u8; 8] {
    ino.0.to_be_bytes()
}

fn from_id(id: &[u8]) -> Ino {
    Ino(u64::from_be_bytes(
        id.try_into().expect("an inode number has eight bytes"),
    ))
}

impl Tree<'_, '_> {
    /// An inode, unless it is lost or deleted.
    fn inode(&mut self, ino: Ino) -> Result<Option<Inode>, KvError> {
        let Ok(home) = at(self.meta, ino.place()) else {
            return Ok(None);
        };
        Ok(inode::get(&home.state, ino)?.filter(|it| it.nlink > 0))
    }

    /// The key of an entry that names an inode.
    fn name(&self, ino: Ino) -> Result<Option<Vec<u8>>, KvError> {
        Ok(self.names.get(&id(ino))?.filter(|key| !key.is_empty()))
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        let place = polyfs_schema::records::key::place_of(key).expect("an entry has a place");
        at(self.meta, place)?.state.delete(key)
    }

    /// The path of a removed entry may lead through directories that are lost, or not visited yet.
    fn name_directories(&mut self) -> Result<(), KvError> {
        let mut entries = Records::of(Kind::Entry);
        while let Some((key, value)) = entries.next(self.meta)? {
            let entry: Entry = decode(&value)?;
            if entry.kind == FileKind::Directory {
                self.paths.insert(ino_in(&key)?, &entry)?;
            }
        }
        Ok(())
    }

    fn remove_dangling(&mut self) -> Result<(), KvError> {
        // Half of a rename leaves a directory with two names. The one that its inode agrees with comes first, and stays.
        let (mut entries, mut later) = (Records::of(Kind::Entry), SpillMap::new(self.scratch));
        while let Some((key, value)) = entries.next(self.meta)? {
            let (dir, entry) = (ino_in(&key)?, decode::<Entry>(&value)?);
            match self.inode(entry.child)?.filter(|it| it.parent == dir) {
                Some(child) => self.keep_or_remove(&key, &entry, Some(child.kind))?,
                None => later.insert(&key, &value)?,
            }
        }
        self.paths.compact()?;
        for pair in later.starting_at(&[])? {
            let (key, value) = pair?;
            let entry: Entry = decode(&value)?;
            let child = self.inode(entry.child)?;
            self.keep_or_remove(&key, &entry, child.map(|it| it.kind))?;
        }
        self.names.compact()
    }

    fn keep_or_remove(
        &mut self,
        key: &[u8],
        entry: &Entry,
        child: Option<FileKind>,
    ) -> Result<(), KvError> {
        let dir = ino_in(key)?;
        let is_second = entry.kind == FileKind::Directory && self.name(entry.child)?.is_some();
        let has_directory =
            self.last_occupied == Some(dir) || self.inode(dir)?.as_ref().is_some_and(is_directory);
        if child == Some(entry.kind) && !is_second && has_directory {
            if self.last_occupied.replace(dir) != Some(dir) {
                self.occupied.insert(&id(dir), &[])?;
            }
            self.paths.insert(dir, entry)?;
            return self.names.insert(&id(entry.child), key);
        }
        if !self.paths.contains(entry.child)? {
            self.paths.insert(dir, entry)?;
        }
        let path = self.paths.of_entry(dir, &entry.name)?;
        self.repairs.removed.push(path);
        self.delete(key)
    }

    fn break_cycles(&mut self) -> Result<(), KvError> {
        let (mut visited, mut closing) = (SpillMap::new(self.scratch), Vec::new());
        for pair in self.occupied.starting_at(&[])? {
            let (mut dir, mut walk) = (from_id(&pair?.0), Vec::new());
            while let Some(key) = self.name(dir)? {
                if visited.contains(&id(dir))? {
                    closing.extend(walk.contains(&dir).then_some((dir, key)));
                    break;
                }
                visited.insert(&id(dir), &[])?;
                walk.push(dir);
                dir = ino_in(&key)?;
            }
        }
        for (dir, key) in closing {
            self.names.insert(&id(dir), &[])?;
            self.delete(&key)?;
        }
        Ok(())
    }

    /// The inodes without a name, roots included.
    fn unnamed(&self) -> Result<SortedMap<VolumeId, Vec<Ino>>, KvError> {
        let mut unnamed = SortedMap::<VolumeId, Vec<Ino>>::new();
        let mut inodes = Records::of(Kind::Inode);
        while let Some((key, value)) = inodes.next(self.meta)? {
            let (ino, inode) = (ino_in(&key)?, decode::<Inode>(&value)?);
            if inode.nlink > 0 && self.name(ino)?.is_none() {
                unnamed.entry(inode.volume).or_default().push(ino);
            }
        }
        Ok(unnamed)
    }

    /// Creates the root of a volume, or a directory in it with the root's owner.
    fn make_directory(&mut self, volume: &Volume, ino: Ino, mode: u16) -> Result<(), KvError> {
        let (uid, gid) = self
            .inode(volume.root)?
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
        numbers::claim(state, ino)
    }

    /// Names `child` in `dir`, with a numeric suffix if the name is taken.
    fn link(&mut self, dir: Ino, wanted: &str, child: Ino) -> Result<(), KvError> {
        let salt = inode::expect(&at(self.meta, dir.place())?.state, dir)?.salt;
        let kind = inode::expect(&at(self.meta, child.place())?.state, child)?.kind;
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
        self.paths.insert(dir, &entry)
    }

    fn adopt(&mut self, volume: &Volume, mut unnamed: Vec<Ino>) -> Result<(), KvError> {
        unnamed.retain(|ino| *ino != volume.root);
        if unnamed.is_empty() {
            return Ok(());
        }
        let place = volume.root.place();
        let home = numbers::next(&at(self.meta, place)?.state, place)?;
        let home =
            home.ok_or_else(|| KvError::Failed("no inode number is left for lost+found".into()))?;
        // Private: the lost directories above these files may have restricted access to them.
        self.make_directory(volume, home, 0o700)?;
        self.link(volume.root, "lost+found", home)?;
        for ino in unnamed {
            self.link(home, &format!("#{}", ino.0), ino)?;
            self.repairs.adopted.push(self.paths.of(ino)?);
        }
        Ok(())
    }

    /// Returns the records of all live directories, and reports those that overlap a gap.
    fn list_directories(&mut self, gaps: &[Places]) -> Result<SpillMap, KvError> {
        let (mut inodes, mut found) = (Records::of(Kind::Inode), SpillMap::new(self.scratch));
        while let Some((key, value)) = inodes.next(self.meta)? {
            let (ino, inode) = (ino_in(&key)?, decode::<Inode>(&value)?);
            if inode.nlink == 0 || !is_directory(&inode) {
                continue;
            }
            found.insert(&id(ino), &value)?;
            let overlaps = |gap: &Places| gap.overlap(ino.bucket().places()).is_some();
            if inode.salt != self.salt && gaps.iter().any(overlaps) {
                self.repairs.incomplete.push(self.paths.of(ino)?);
            }
        }
        found.compact()?;
        Ok(found)
    }

    fn recount(&mut self, directories: &SpillMap) -> Result<(), KvError> {
        // In `links` and `counts`, each key that starts with an inode counts once for it.
        let (mut links, mut parents) = (SpillMap::new(self.scratch), SpillMap::new(self.scratch));
        for index in 0..self.meta.len() {
            let (draft, mut counts) = (&self.meta[index], SpillMap::new(self.scratch));
            let mut scan = Scan::of(Kind::Entry, draft.region.places);
            while let Some((key, value)) = scan.next(&draft.state)? {
                let (dir, entry) = (ino_in(&key)?, decode::<Entry>(&value)?);
                let under = |ino: Ino| [&id(ino)[..], &key[..]].concat();
                counts.insert(&under(dir), &[])?;
                if entry.kind == FileKind::Directory {
                    parents.insert(&id(entry.child), &id(dir))?;
                    links.insert(&under(dir), &[])?;
                } else {
                    links.insert(&under(entry.child), &[])?;
                }
            }
            counts.compact()?;
            self.recount_fragments(index, directories, &counts)?;
        }
        links.compact()?;
        parents.compact()?;
        let mut inodes = Records::of(Kind::Inode);
        while let Some((key, value)) = inodes.next(self.meta)? {
            let (ino, mut inode) = (ino_in(&key)?, decode::<Inode>(&value)?);
            let (mut count, mut parent) = (links.count(&id(ino))?, inode.parent);
            if is_directory(&inode) {
                count += 2;
                parent = parents.get(&id(ino))?.map_or(parent, |it| from_id(&it));
            }
            let nlink = u32::try_from(count).unwrap_or(u32::MAX);
            if inode.nlink > 0 && (inode.nlink, inode.parent) != (nlink, parent) {
                (inode.nlink, inode.parent) = (nlink, parent);
                inode::put(&mut at(self.meta, ino.place())?.state, ino, &inode)?;
            }
        }
        Ok(())
    }

    /// A region has one fragment for each live directory whose bucket it overlaps, and no other.
    fn recount_fragments(
        &mut self,
        index: usize,
        directories: &SpillMap,
        counts: &SpillMap,
    ) -> Result<(), KvError> {
        let places = self.meta[index].region.places;
        let state = &mut self.meta[index].state;
        let mut scan = Scan::of(Kind::Fragment, places);
        while let Some((key, _)) = scan.next(state)? {
            if !directories.contains(&id(ino_in(&key)?))? {
                state.delete(&key)?;
            }
        }
        let first = Ino::new(Place::new(Place(places.start).bucket(), 0), 0);
        for pair in directories.starting_at(&id(first))? {
            let (key, value) = pair?;
            let (dir, inode) = (from_id(&key), decode::<Inode>(&value)?);
            if dir.bucket().places().start >= places.end {
                break;
            }
            // The fragment beside a directory's inode has the default ACL that programs see.
            let home = at(self.meta, dir.place())?;
            let beside = entry::fragment(&home.state, home.region.places, dir)?;
            let (entries, default_acl) =
                (counts.count(&key)?, beside.and_then(|it| it.default_acl));
            let state = &mut self.meta[index].state;
            let stored = entry::fragment(state, places, dir)?;
            if stored
                .as_ref()
                .is_none_or(|it| it.entries != entries || it.default_acl != default_acl)
            {
                let fragment = Fragment {
                    entries,
                    default_acl,
                    ..stored.unwrap_or_else(|| Fragment::of(&inode))
                };
                entry::put_fragment(state, places, dir, &fragment)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_volume_is_labelled_once_it_is_renamed() {
        let (id, root) = (VolumeId::DEFAULT, VolumeId::DEFAULT.root());
        let path = |name: &str| labelled_roots(&[(name.into(), Volume { id, root })]).of(root);
        assert_eq!(path("default"), b"/");
        assert_eq!(path("previous"), b"previous:/");
    }
}
