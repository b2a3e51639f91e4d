//! The mode, owner, ACLs and extended attributes of the two roots.

use std::io;

use crate::{
    Attributes, Entry, Kind, Operation, Remote, Side, TreePath, Upload, Writes,
    access::{Access, Merge},
    base::{Content, Observed, Record},
    pass::{Pass, changed},
    tree::control_dir,
};

/// An empty object with the attributes of a bucket's root, which has none of its own.
fn stand_in() -> TreePath {
    control_dir().join("root").expect("a valid name")
}

/// The mode and owner of a tree's root, where it stores them.
pub fn root_attributes(remote: &dyn Remote) -> io::Result<Attributes> {
    let path = match remote.capabilities().writes {
        Writes::Atomic => stand_in(),
        Writes::Staged | Writes::Transactional => TreePath::root(),
    };
    Ok(remote
        .stat(&path)?
        .map(|it| it.attributes)
        .unwrap_or_default())
}

pub(crate) fn read(remote: &dyn Remote) -> io::Result<Access> {
    let (attributes, xattrs) = (root_attributes(remote)?, remote.xattrs(&TreePath::root())?);
    Ok(Access { attributes, xattrs })
}

pub(crate) fn observe(access: &Access) -> Observed {
    Observed {
        attributes: access.attributes,
        xattrs: Some(access.digests()),
        ..Observed::default()
    }
}

/// Carries the changes since `old`, and returns the new record if it differs.
pub(crate) fn reconcile(pass: &Pass<'_>, old: Option<Record>) -> io::Result<Option<Record>> {
    let (options, root) = (pass.options, TreePath::root());
    // A briefcase is shared by trees whose roots have nothing in common.
    if pass.trees.iter().any(|tree| tree.is_transactional()) {
        return Ok(None);
    }
    let left = read(&*pass.trees[Side::Left].remote)?;
    let is_known = old.is_some_and(|old| old.sides[Side::Left] == observe(&left));
    if left.attributes.mode.is_none()
        || (is_known && !(options.two_way && pass.trees[Side::Right].is_staged()))
    {
        return Ok(None);
    }
    let now = [left, read(&*pass.trees[Side::Right].remote)?];
    let merge = Merge::new(
        now,
        old.map(|old| old.sides).unwrap_or_default(),
        Kind::Directory,
        options.two_way,
    );
    let mut sides = merge.now.each_ref().map(observe);
    if options.restore && !is_new_volume(pass, &merge)? {
        return Ok(None);
    }
    for side in Side::BOTH {
        let (tree, current, mut wanted) = (&pass.trees[side], &merge.now[side], merge.wanted(side));
        if old.is_none() && side == Side::Left {
            continue;
        } else if old.is_none() {
            respect_existing(&merge, &mut wanted);
        }
        let is_changed = if tree.is_staged() {
            // FAT and FTP show no mode.
            current.attributes.mode.is_some() && current.change(pass, side, &root, &wanted)?
        } else {
            write_stand_in(&*tree.remote, current.attributes, wanted.without_acl())?
        };
        if is_changed {
            tree.mark_unsynced(&root);
            sides[side] = observe(&read(&*tree.remote)?);
            if old.is_some() {
                pass.applied(side, Operation::SetAttributes, &root);
            }
        }
    }
    let record = Record {
        content: Content::DIRECTORY,
        sides,
    };
    Ok((Some(record) != old).then_some(record))
}

/// Whether a restore's volume is empty, and has the root that the restore has created or, if the source is a mirror,
/// the default one. Any other root keeps what it has.
fn is_new_volume(pass: &Pass<'_>, merge: &Merge) -> io::Result<bool> {
    let ([source, volume], [left, right]) = (&merge.now, pass.trees);
    let is_default = volume.attributes.mode == Some(0o755)
        && volume
            .attributes
            .owner
            .is_some_and(|(user, _)| user == 0 || user == nix::unistd::geteuid().as_raw());
    Ok(volume.xattrs.is_empty()
        && (source.attributes == volume.attributes
            || (is_default && crate::identity::read(&*left.remote)?.is_some()))
        && right.remote.list(&TreePath::root())?.is_empty())
}

/// A target that was closed to its group or to others stays so, and a user's directory is not given to root.
fn respect_existing(merge: &Merge, wanted: &mut Access) {
    let (source, own) = (
        merge.now[Side::Left].without_acl(),
        merge.now[Side::Right].attributes,
    );
    if let (Some(mode), Some(source), Some(own)) =
        (&mut wanted.attributes.mode, source.mode, own.mode)
    {
        for class in [0o070, 0o007] {
            if own & class == 0 && source & class != 0 {
                *mode &= !class;
            }
        }
    }
    if source.owner == Some((0, 0)) {
        wanted.attributes.owner = own.owner.or(source.owner);
    }
}

fn write_stand_in(
    remote: &dyn Remote,
    current: Attributes,
    attributes: Attributes,
) -> io::Result<bool> {
    if current == attributes {
        return Ok(false);
    }
    let existing = remote.stat(&stand_in())?;
    if existing.as_ref().is_some_and(Entry::is_dir) {
        return Err(changed());
    }
    let upload = Upload {
        attributes,
        replaces: existing.map(|it| it.version),
        ..Upload::file(0)
    };
    remote
        .write(&stand_in(), &upload, &mut io::empty())
        .map(|_| true)
}
