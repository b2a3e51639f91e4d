//! Owners, groups and set-ID bits, where the target cannot keep them.

use std::io::ErrorKind;

use super::{Pair, contents, path};
use crate::{
    Attributes, Remote, Scope,
    memory::{Memory, Traits},
};

const SERVER: (u32, u32) = (33, 33);
const RUNNER: (u32, u32) = (1000, 100);

fn set(tree: &Memory, name: &str, mode: u32, owner: (u32, u32)) {
    let (mode, owner) = (Some(mode), Some(owner));
    tree.set_attributes(&path(name), Attributes { mode, owner })
        .unwrap();
}

fn get(tree: &Memory, name: &str) -> (u32, Option<(u32, u32)>) {
    let Attributes { mode, owner } = tree.stat(&path(name)).unwrap().unwrap().attributes;
    (mode.unwrap(), owner)
}

fn unprivileged(two_way: bool) -> Pair {
    let pair = Pair::new(two_way, Traits::default());
    pair.quirks.lock().forced_owner = Some(RUNNER);
    pair
}

#[test]
fn another_group_gets_no_more_than_others() {
    for two_way in [false, true] {
        let (pair, names) = (unprivileged(two_way), ["d", "d/f", "own"]);
        let modes = |tree: &Memory| names.map(|it| get(tree, it).0);
        pair.left.put("d/f", b"secret");
        pair.left.put("own", b"own");
        set(&pair.left, "d", 0o775, SERVER);
        set(&pair.left, "d/f", 0o640, SERVER);
        set(&pair.left, "own", 0o640, (33, RUNNER.1));
        pair.sync();
        assert_eq!(modes(&pair.right), [0o755, 0o600, 0o640]);
        set(&pair.left, "d/f", 0o660, SERVER);
        set(&pair.left, "own", 0o640, SERVER);
        pair.sync();
        pair.right.put("d/f", b"edit");
        pair.sync();
        assert_eq!(pair.sync().changes(), 0);
        assert_eq!(modes(&pair.right), [0o755, 0o600, 0o600]);
        assert_eq!(modes(&pair.left), [0o775, 0o660, 0o640]);
    }
}

#[test]
fn a_renamed_and_edited_file_keeps_its_owner_but_an_unrelated_one_does_not_take_it() {
    for (content, owner) in [
        ("key = 1\nmore\n", SERVER),
        ("key = 2\n", SERVER),
        ("a letter", RUNNER),
    ] {
        let pair = unprivileged(true);
        pair.left.put("old", b"key = 1\n");
        set(&pair.left, "old", 0o600, SERVER);
        pair.sync();
        pair.right.move_to("old", "new");
        pair.right.put("new", content.as_bytes());
        pair.sync();
        assert_eq!(contents(&pair.left), [content]);
        assert_eq!(get(&pair.left, "new"), (0o600, Some(owner)));
    }
}

#[test]
fn a_crash_after_a_rename_keeps_the_owner() {
    let pair = unprivileged(true);
    pair.left.put("old", b"key");
    set(&pair.left, "old", 0o600, SERVER);
    pair.sync();
    pair.right.move_to("old", "new");
    let left = std::sync::Arc::downgrade(&pair.left);
    pair.left.set_hook(move |_, _| {
        if left.upgrade().unwrap().files().contains_key(&path("new")) {
            Err(ErrorKind::NotConnected.into())
        } else {
            Ok(())
        }
    });
    pair.start().round(Scope::Full, &()).unwrap_err();
    pair.left.set_hook(|_, _| Ok(()));
    pair.sync();
    assert_eq!(get(&pair.left, "new"), (0o600, Some(SERVER)));
}

#[test]
fn set_id_bits_pass_to_no_other_owner_or_content() {
    let pair = Pair::new(true, Traits::default());
    for (tree, mode) in [(&pair.left, 0o4755), (&pair.right, 0o755)] {
        for (name, mode) in [("a", mode), ("b", 0o755)] {
            tree.put(name, b"program");
            set(tree, name, mode, SERVER);
        }
    }
    pair.sync();
    set(&pair.right, "a", 0o4755, (0, 0));
    set(&pair.right, "b", 0o4755, SERVER);
    pair.left.put("b", b"other program");
    pair.sync();
    assert_eq!(get(&pair.left, "a"), (0o755, Some((0, 0))));
    assert_eq!(get(&pair.right, "b").0, 0o755);
}

#[test]
fn the_runners_private_group_keeps_its_bits() {
    for (mode, expected) in [(0o751, 0o751), (0o604, 0o600)] {
        let pair = Pair::new(false, Traits::default());
        pair.quirks.lock().forced_owner = Some((1000, 1000));
        pair.left.put("f", b"text");
        set(&pair.left, "f", mode, SERVER);
        pair.sync();
        assert_eq!(get(&pair.right, "f").0, expected);
    }
}
