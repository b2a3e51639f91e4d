//! Keeps hard links together: after an edit has replaced one name of a file, its other names get the new file too.

use std::io;

use crate::{
    Base, Entry, Side, TreePath,
    base::Content,
    checkpoint::path_key,
    install::displace,
    pass::{Pass, Unlinked, changed},
    transfer,
    trash::Category,
};

/// Links the other names to the replacements. The next pass copies them to the right.
pub(crate) fn restore(pass: &Pass<'_>, base: &Base, replaced: &[Unlinked]) {
    let remote = &pass.trees[Side::Left].remote;
    for (index, file) in replaced.iter().enumerate() {
        let earlier = replaced[..index].iter().filter(|it| it.inode == file.inode);
        if let Some(first) = earlier.clone().find(|it| it.new == file.new) {
            // Both names got the same edit.
            pass.attempt(&file.path, || link(pass, &first.path, &file.path, file.new));
        } else if earlier.count() == 0 {
            for (path, _) in base.records().filter(|(_, it)| it.content == file.old) {
                if remote
                    .inode(path)
                    .ok()
                    .flatten()
                    .is_some_and(|it| it.number == file.inode)
                {
                    pass.attempt(path, || link(pass, &file.path, path, file.old));
                }
            }
        }
    }
}

/// Replaces `path`, which must hold `expected`, by a link to `source`.
fn link(pass: &Pass<'_>, source: &TreePath, path: &TreePath, expected: Content) -> io::Result<()> {
    let tree = &pass.trees[Side::Left];
    let entry = tree.remote.stat(path)?.ok_or_else(changed)?;
    let entry = Entry {
        hash: Some(transfer::hash(
            pass,
            Side::Left,
            path,
            &entry,
            &[Some(expected.hash)],
        )?),
        ..entry
    };
    if Content::of(&entry) != Some(expected) {
        return Err(changed());
    }
    let temporary = tree
        .temporary_dir
        .join(format!("link-{:x}", path_key(path)))?;
    tree.prepare_parents(&temporary)?;
    drop(tree.remote.remove_file(&temporary));
    tree.remote.link(source, &temporary)?;
    pass.revisit(path);
    tree.mark_unsynced(path);
    displace(
        pass,
        Side::Left,
        path,
        &entry,
        Category::Replaced,
        Some(&temporary),
    )
}
