//! A test of the [`Remote`] contract, for the tests of each implementation.

use std::io::{self, ErrorKind, Read};

use crate::{Attributes, Entry, Kind, Remote, Rename, TreePath, Upload, Writes};

/// Exercises a tree whose root exists, inside a new directory that it removes again.
///
/// # Panics
/// If the tree breaks the contract.
pub fn check(remote: &dyn Remote) {
    remote
        .begin()
        .and_then(|()| exercise(remote))
        .expect("valid calls succeed");
    remote.end();
}

fn entry(remote: &dyn Remote, path: &TreePath) -> io::Result<Entry> {
    remote
        .stat(path)?
        .ok_or_else(|| io::Error::other(format!("{path} is missing")))
}

fn content(remote: &dyn Remote, path: &TreePath, offset: u64) -> io::Result<String> {
    io::read_to_string(remote.read(path, &entry(remote, path)?, offset)?)
}

fn failure<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

struct Failing;

impl Read for Failing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the source changed"))
    }
}

fn exercise(remote: &dyn Remote) -> io::Result<()> {
    let dir = TreePath::new("conformance")?;
    let (a, b, c) = (dir.join(".a")?, dir.join("b é %41*")?, dir.join("-c")?);
    assert!(entry(remote, &TreePath::root())?.is_dir());
    assert_eq!(remote.stat(&a)?, None);
    remote.create_dir(&dir, Attributes::default())?;
    assert_eq!(
        failure(remote.create_dir(&dir, Attributes::default())),
        Some(ErrorKind::AlreadyExists)
    );
    assert_eq!(remote.list(&dir)?, []);

    let written = remote.write(&a, &Upload::file(5), &mut &b"first"[..])?;
    let listed: Vec<_> = remote
        .list(&dir)?
        .into_iter()
        .map(|(name, e)| (name, e.size, e.version))
        .collect();
    assert_eq!(
        listed,
        [(a.name().to_vec(), written.size, entry(remote, &a)?.version)]
    );
    assert_eq!(content(remote, &a, 2)?, "rst");
    assert_eq!(remote.stat(&a.join("below")?)?, None);
    assert_eq!(
        failure(remote.remove_dir(&dir)),
        Some(ErrorKind::DirectoryNotEmpty)
    );

    remote.write(&b, &Upload::file(0), &mut io::empty())?;
    assert_eq!(content(remote, &b, 0)?, "");
    assert_eq!(
        failure(remote.rename(&a, &b, Rename::NoReplace)),
        Some(ErrorKind::AlreadyExists)
    );
    remote.rename(&a, &c, Rename::NoReplace)?;
    assert_eq!(remote.stat(&a)?, None);
    if remote.capabilities().writes == Writes::Staged {
        assert_eq!(entry(remote, &c)?.mtime_ns, written.mtime_ns);
        remote.write(
            &c,
            &Upload {
                offset: 3,
                ..Upload::file(6)
            },
            &mut &b"mer"[..],
        )?;
        remote.rename(&c, &b, Rename::Replace)?;
    } else {
        let upload = Upload {
            replaces: Some(entry(remote, &b)?.version),
            ..Upload::file(6)
        };
        assert!(
            remote
                .write(&b, &upload, &mut b"broken".chain(Failing))
                .is_err()
        );
        assert_eq!(content(remote, &b, 0)?, "");
        remote.write(&b, &upload, &mut &b"firmer"[..])?;
        assert_eq!(
            failure(remote.write(&b, &upload, &mut &b"stale!"[..])),
            Some(ErrorKind::AlreadyExists)
        );
        remote.remove_file(&c)?;
    }
    remote.set_attributes(
        &b,
        Attributes {
            mode: Some(0o751),
            owner: None,
        },
    )?;
    assert!(matches!(
        entry(remote, &b)?.attributes.mode,
        None | Some(0o751)
    ));
    assert_eq!(content(remote, &b, 0)?, "firmer");

    if remote.accepts(&a, Kind::Symlink).is_ok() {
        exercise_link(remote, &a, &b)?;
    }
    remote.sync(&[a, b.clone(), dir.clone()])?;
    remote.remove_file(&b)?;
    remote.remove_dir(&dir)?;
    assert_eq!(remote.stat(&dir)?, None);
    Ok(())
}

fn exercise_link(remote: &dyn Remote, link: &TreePath, sibling: &TreePath) -> io::Result<()> {
    remote.write(
        link,
        &Upload {
            kind: Kind::Symlink,
            ..Upload::file(1)
        },
        &mut &b"."[..],
    )?;
    assert_eq!(entry(remote, link)?.kind, Kind::Symlink);
    assert_eq!(content(remote, link, 0)?, ".");
    assert_eq!(
        remote.stat(&link.join(sibling.name())?)?,
        None,
        "a link was followed"
    );
    remote.remove_file(link)
}
