//! Seeded checkers on a simulated stick. `POLYFS_SEEDS=A..B` selects other seeds.

mod commute;
mod format;
mod integrity;
mod mount;
mod space;
mod stick;

use std::collections::BTreeMap;
use std::sync::Arc;

use polyfs_mirror::memory::Memory;
use polyfs_mirror::{Error, Options, Report};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::{Briefcase, Filesystem, Ino, Kind, Peer, SetAttr};
use stick::Stick;

const ROOT: Ino = Ino(1);
const MIB: usize = 1 << 20;

type Files = BTreeMap<String, Vec<u8>>;

/// `cargo test` runs a quarter of them.
fn seeds(count: u64) -> impl Iterator<Item = StdRng> {
    polyfs_seeds::sample(0..count, count.div_ceil(4))
        .inspect(|seed| println!("seed {seed}"))
        .map(StdRng::seed_from_u64)
}

fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// Reads all files and links through the interface of a mount.
fn contents(briefcase: Briefcase) -> std::io::Result<Files> {
    let (mut fs, mut files) = (Filesystem::new(briefcase), Files::new());
    let mut directories = vec![(String::new(), ROOT)];
    while let Some((prefix, dir)) = directories.pop() {
        for (name, ino, kind) in fs.list(dir)?.into_iter().skip(2) {
            let path = format!("{prefix}{}", name.escape_ascii());
            match kind {
                Kind::Directory => directories.push((path + "/", ino)),
                _ => drop(files.insert(path, fs.read(ino, 0, u32::MAX)?)),
            }
        }
    }
    Ok(files)
}

fn resize(size: usize) -> SetAttr {
    SetAttr {
        size: Some(size as u64),
        ..SetAttr::default()
    }
}

/// Creates or overwrites a file in the root.
fn save(fs: &mut Filesystem, name: &str, content: &[u8]) -> std::io::Result<Ino> {
    let name = name.as_bytes();
    let ino = fs
        .lookup(ROOT, name)
        .or_else(|_| fs.create(ROOT, name, Kind::File, 0o644, &[]))?
        .ino;
    fs.open_writer(ino);
    let written = fs
        .set_attr(ino, resize(0))
        .and_then(|_| fs.write(ino, 0, content));
    fs.close_writer(ino).and(written).map(|()| ino)
}

/// A machine with a tree.
struct Site {
    tree: Arc<Memory>,
    peer: Peer,
}

impl Site {
    fn new(id: &str) -> Self {
        let tree = Arc::new(Memory::new());
        Self {
            peer: Peer::new(id.to_owned(), tree.clone()),
            tree,
        }
    }

    fn files(&self) -> Files {
        let files = self
            .tree
            .files()
            .into_iter()
            .filter(|(path, _)| !path.is_control());
        files
            .map(|(path, content)| (path.to_string(), content))
            .collect()
    }

    fn try_sync(&self, stick: &Stick) -> Result<Report, Error> {
        let options = Options {
            batch_files: 4,
            allow_mass_delete: true,
            ..Options::new("briefcase")
        };
        crate::sync(
            stick.open().map_err(Error::Unavailable)?,
            &self.peer,
            options,
            &(),
        )
    }

    fn sync(&self, stick: &Stick) -> Report {
        let report = self.try_sync(stick).unwrap();
        assert!(report.is_complete(), "{report:?}");
        assert!(
            self.files() == stick.files(),
            "the sides differ after a sync"
        );
        report
    }
}
