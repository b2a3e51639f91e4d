//! The temporary files of fsck, `recover` and salvage. They have no names, so nothing is left after a crash. Each is
//! encrypted with a throwaway key, because its blocks stay on the disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use polyfs_region::spill::{Scratch, ScratchFile};
use polyfs_runtime_tokio::{DiskKey, random_disk_key};
use polyfs_schema::kv::KvError;

/// The memory of each map. About six are in use at a time.
const BUFFER_BYTES: usize = 8 << 20;
/// Without `TMPDIR`. The second is often in memory.
const DIRECTORIES: [&str; 2] = ["/var/tmp", "/tmp"];

pub(crate) fn scratch() -> Scratch {
    let chosen = std::env::var_os("TMPDIR").filter(|it| !it.is_empty());
    Scratch::new(BUFFER_BYTES, move || match &chosen {
        Some(dir) => create(Path::new(dir)),
        None => Ok(create_anywhere()),
    })
}

/// A container may have no writable directory, and must still be able to recover.
fn create_anywhere() -> Box<dyn ScratchFile> {
    for dir in DIRECTORIES {
        if let Ok(file) = create(Path::new(dir)) {
            return file;
        }
    }
    tracing::warn!(
        "no directory for temporary files is writable; using memory. Set TMPDIR to avoid that"
    );
    Box::new(Vec::<u8>::new())
}

fn create(dir: &Path) -> Result<Box<dyn ScratchFile>, KvError> {
    let file = tempfile::tempfile_in(dir).map_err(|error| failure(dir, &error))?;
    Ok(Box::new(TempFile {
        file,
        dir: dir.to_owned(),
        key: random_disk_key(),
        len: 0,
    }))
}

fn failure(dir: &Path, error: &io::Error) -> KvError {
    KvError::Failed(format!(
        "cannot use a temporary file in {}: {error}; set TMPDIR to a directory with free space",
        dir.display()
    ))
}

struct TempFile {
    file: File,
    dir: PathBuf,
    key: DiskKey,
    len: u64,
}

impl ScratchFile for TempFile {
    fn append(&mut self, bytes: &[u8]) -> Result<(), KvError> {
        let mut bytes = bytes.to_vec();
        self.key.apply_stream(self.len, &mut bytes);
        let written = self.file.write_all_at(&bytes, self.len);
        self.len += bytes.len() as u64;
        written.map_err(|error| failure(&self.dir, &error))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), KvError> {
        let read = self.file.read_exact_at(buffer, offset);
        read.map_err(|error| failure(&self.dir, &error))?;
        self.key.apply_stream(offset, buffer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use polyfs_region::audit::SpilledAudit;
    use polyfs_schema::attr::{FileKind, NewInode};
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::place::{Bucket, Cookie, Ino, Place, Places, Salt};
    use polyfs_schema::records::key::{self, Kind};
    use polyfs_schema::records::{Entry, Fragment, Inode};
    use polyfs_schema::stored::Stored as _;
    use polyfs_schema::time::Timestamp;

    use super::*;

    const FILES_PER_DIRECTORY: u32 = 100;

    /// Audits a generated tree of empty files.
    fn audit_tree(files: u32, scratch: &Scratch) {
        let (mut audit, directories) = (SpilledAudit::new(scratch), files / FILES_PER_DIRECTORY);
        let ino = |bucket, number| Ino::new(Place::new(Bucket(bucket), 0), number);
        let root = ino(0, 1);
        let mut add = |parent: Ino, child: Ino, kind: FileKind, nlink: u32, entries: u32| {
            let mut put = |key: Vec<u8>, value: Vec<u8>| audit.take(&key, &value).unwrap();
            let new = NewInode {
                kind,
                mode: 0o755,
                uid: 0,
                gid: 0,
                rdev: 0,
                target: Vec::<u8>::new().into(),
            };
            let mut inode = Inode::new(&new, Salt(0), parent, VolumeId(1), Timestamp::default());
            inode.nlink = nlink;
            put(key::of_inode(Kind::Inode, child), inode.to_stored());
            if child != root {
                let name = child.0.to_string().into_bytes();
                put(
                    key::entry(parent, Cookie(child.0)),
                    Entry { name, child, kind }.to_stored(),
                );
            }
            if kind == FileKind::Directory {
                let mut fragment = Fragment::of(&inode);
                fragment.entries = entries.into();
                put(key::fragment(child, Places::ALL), fragment.to_stored());
            }
        };
        add(
            root,
            root,
            FileKind::Directory,
            2 + directories,
            directories,
        );
        for bucket in 1..=directories {
            let dir = ino(bucket, 1);
            add(root, dir, FileKind::Directory, 2, FILES_PER_DIRECTORY);
            for number in 2..2 + FILES_PER_DIRECTORY {
                add(dir, ino(bucket, number), FileKind::Regular, 1, 0);
            }
        }
        let mut inodes = 0;
        while let Some(batch) = audit.next_batch().unwrap() {
            assert!(batch.findings.is_empty(), "{:?}", batch.findings);
            inodes += batch.auditor.inodes();
        }
        assert_eq!(inodes, (1 + directories + files) as usize);
    }

    #[test]
    fn an_audit_spills_to_files_without_names() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        audit_tree(2000, &Scratch::new(16 << 10, move || create(&path)));
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        let missing = create(&dir.path().join("missing"));
        assert!(missing.is_err_and(|it| it.to_string().contains("set TMPDIR")));
    }

    #[test]
    fn a_temporary_file_holds_no_plain_bytes() {
        let (file, name) = (tempfile::tempfile().unwrap(), b"payroll.ods");
        let (mut stored, mut read) = ([0; 22], [0; 11]);
        let mut temporary = TempFile {
            file,
            dir: PathBuf::new(),
            key: random_disk_key(),
            len: 0,
        };
        (0..2).for_each(|_| temporary.append(name).unwrap());
        temporary.read(11, &mut read).unwrap();
        assert_eq!(&read, name);
        temporary.file.read_exact_at(&mut stored, 0).unwrap();
        assert!(stored[..11] != *name && stored[..11] != stored[11..]);
    }

    #[test]
    #[ignore = "a measurement, which needs a process of its own"]
    fn fsck_memory() {
        for files in [300_000, 3_000_000] {
            audit_tree(files, &scratch());
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
            let megabytes = words.nth(1).unwrap().parse::<u64>().unwrap() * 1024 / 1_000_000;
            println!("{files} files: {megabytes} MB");
            assert!(megabytes < 200);
        }
    }
}
