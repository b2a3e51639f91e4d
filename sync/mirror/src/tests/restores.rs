//! Copying a target back into its source.

use std::{sync::Arc, time::Duration};

use super::{Pair, path};
use crate::{Attributes, Base, Engine, Remote, Scope, memory::Traits, undelete::Undeleted};

#[test]
fn a_restore_keeps_existing_attributes_and_creates_no_set_id_file() {
    let mut pair = Pair::new(false, Traits::default());
    pair.options.restore = true;
    let attributes = |mode, id| Attributes {
        mode: Some(mode),
        owner: Some((id, id)),
    };
    for name in ["d/equal", "d/other", "d/new"] {
        pair.left.put(name, b"a");
        pair.left
            .set_attributes(&path(name), attributes(0o6755, 0))
            .unwrap();
    }
    pair.right.put("d/equal", b"a");
    pair.right.put("d/other", b"b");
    for name in ["d", "d/equal", "d/other"] {
        pair.right
            .set_attributes(&path(name), attributes(0o2750, 5))
            .unwrap();
    }
    pair.sync();
    assert_eq!(pair.left.files(), pair.right.files());
    // A repeated restore deletes nothing.
    pair.left.delete("d/new");
    assert_eq!(pair.sync().changes(), 0);
    for (name, mode, id) in [
        ("d", 0o2750, 5),
        ("d/equal", 0o2750, 5),
        ("d/other", 0o750, 5),
        ("d/new", 0o755, 0),
    ] {
        let found = pair.right.stat(&path(name)).unwrap().unwrap();
        assert_eq!(found.attributes, attributes(mode, id), "{name}");
    }
}

#[test]
fn the_last_deleted_version_returns_unless_its_name_is_taken() {
    let mut pair = Pair::new(false, Traits::default());
    for version in [b"1", b"2"] {
        for name in ["d/e/f", "d/taken", "file/below"] {
            pair.left.put(name, version);
        }
        pair.sync();
        pair.left.delete("d");
        pair.left.delete("file");
        pair.sync();
    }
    for name in [
        "d/taken",
        "file",
        ".polyfs-mirror/trash-test/deleted-600.0/old",
    ] {
        pair.right.put(name, b"3");
    }
    pair.options.restore = true;
    let source = Arc::new(Undeleted::open(pair.right, Duration::from_secs(3600)).unwrap());
    let mut engine = Engine::new(
        source,
        pair.left.clone(),
        Base::default(),
        Box::new(()),
        pair.options,
    )
    .unwrap();
    assert!(engine.round(Scope::Full, &()).unwrap().is_complete());
    let expected = [("d/e/f", b"2"), ("d/taken", b"3"), ("file", b"3")];
    assert_eq!(
        Vec::from_iter(pair.left.files()),
        expected.map(|(name, content)| (path(name), content.to_vec()))
    );
}
