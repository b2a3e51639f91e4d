//! The calls that tests make to a mount.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_driver::ClientHandle;
use polyfs_model::calls;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Outcome, Reply};

use super::time;

/// A mount, and calls to it.
pub(crate) struct Mount {
    pub(crate) client: ClientHandle,
    pub(crate) root: Ino,
}

pub(crate) fn read_write() -> OpenFlags {
    OpenFlags {
        read: true,
        write: true,
        ..OpenFlags::default()
    }
}

fn file() -> NewInode {
    calls::new_inode(FileKind::Regular, 0o644)
}

impl Mount {
    pub(crate) async fn call(&self, call: Call) -> Outcome {
        let (done, wait) = oneshot::channel();
        let told = move |outcome| drop(done.send(outcome));
        let begin = time::Instant::now();
        self.client.call(call.clone(), Box::new(told));
        let outcome = wait.await.expect("a call has an outcome");
        if begin.elapsed() > Duration::from_secs(1) {
            let what: String = format!("{call:?}").chars().take(100).collect();
            println!("{:?} for {what}", begin.elapsed());
        }
        outcome
    }

    pub(crate) async fn make_dir(&self, name: &str) -> Ino {
        let new = NewInode {
            kind: FileKind::Directory,
            mode: 0o755,
            ..file()
        };
        let (dir, name) = (self.root, name.into());
        match self.call(Call::Make { dir, name, new }).await {
            Ok(Reply::Attr(attr)) => attr.ino,
            other => panic!("mkdir: {other:?}"),
        }
    }

    /// Creates, writes, syncs and closes.
    pub(crate) async fn write(&self, dir: Ino, name: &str, content: &[u8]) {
        let wrote = self.try_write(dir, name, content).await;
        wrote.unwrap_or_else(|error| panic!("{name}: {error:?}"));
    }

    pub(crate) async fn try_write(
        &self,
        dir: Ino,
        name: &str,
        content: &[u8],
    ) -> Result<(), FsError> {
        let call = Call::Create {
            dir,
            name: name.into(),
            new: file(),
            flags: read_write(),
        };
        let Reply::Created(attr, handle) = self.call(call).await? else {
            panic!("create answers otherwise")
        };
        let ino = attr.ino;
        let data = Bytes::copy_from_slice(content);
        let wrote = self.call(calls::write((ino, handle), Some(0), data)).await;
        let synced = self.call(calls::fsync(ino, Some(handle))).await;
        self.release(ino, handle).await;
        wrote.and(synced).map(drop)
    }

    /// Writes into an existing file of the root directory, and syncs it.
    pub(crate) async fn overwrite(&self, name: &str, offset: usize, content: &[u8]) {
        let written = self.try_overwrite(name, offset, content).await;
        written.expect("write and fsync succeed");
    }

    pub(crate) async fn try_overwrite(
        &self,
        name: &str,
        offset: usize,
        content: &[u8],
    ) -> Result<(), FsError> {
        let (dir, name) = (self.root, name.into());
        let found = self.call(Call::Lookup { dir, name }).await;
        let Ok(Reply::Attr(attr)) = found else {
            panic!("lookup: {found:?}")
        };
        let (ino, flags) = (attr.ino, read_write());
        let opened = self.call(Call::Open { ino, flags }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            panic!("open: {opened:?}")
        };
        let write = calls::write(
            (ino, handle),
            Some(offset as u64),
            Bytes::copy_from_slice(content),
        );
        let wrote = self.call(write).await;
        let sync = calls::fsync(ino, Some(handle));
        let synced = self.call(sync).await;
        self.release(ino, handle).await;
        wrote.and(synced).map(drop)
    }

    /// Makes the first bytes of a file a hole.
    pub(crate) async fn punch(&self, dir: Ino, name: &str, len: u64) {
        let name = name.into();
        let found = self.call(Call::Lookup { dir, name }).await;
        let Ok(Reply::Attr(attr)) = found else {
            panic!("lookup: {found:?}")
        };
        let (ino, flags) = (attr.ino, read_write());
        let opened = self.call(Call::Open { ino, flags }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            panic!("open: {opened:?}")
        };
        let punch = calls::allocate((ino, handle), 0, len, AllocateMode::Punch);
        assert_eq!(self.call(punch).await, Ok(Reply::Done));
        self.release(ino, handle).await;
    }

    async fn release(&self, ino: Ino, handle: Handle) {
        let owner = None;
        let released = self.call(Call::Release { ino, handle, owner }).await;
        assert_eq!(released, Ok(Reply::Done));
    }

    pub(crate) async fn read(&self, dir: Ino, name: &str) -> Bytes {
        self.read_with(dir, name, read_write()).await
    }

    pub(crate) async fn read_only(&self, dir: Ino, name: &str) -> Bytes {
        let flags = OpenFlags {
            write: false,
            ..read_write()
        };
        self.read_with(dir, name, flags).await
    }

    async fn read_with(&self, dir: Ino, name: &str, flags: OpenFlags) -> Bytes {
        let found = self
            .call(Call::Lookup {
                dir,
                name: name.into(),
            })
            .await;
        let Ok(Reply::Attr(attr)) = found else {
            panic!("{name}: {found:?}")
        };
        let ino = attr.ino;
        let opened = self.call(Call::Open { ino, flags }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            panic!("{name}: {opened:?}")
        };
        let (mut all, size) = (Vec::new(), 1 << 20);
        loop {
            let offset = all.len() as u64;
            let read = self.call(calls::read((ino, handle), offset, size)).await;
            let Ok(Reply::Data(bytes)) = read else {
                panic!("{name} at {offset}: {read:?}")
            };
            if bytes.is_empty() {
                break;
            }
            all.extend_from_slice(&bytes);
        }
        self.release(ino, handle).await;
        all.into()
    }

    /// Opens a file that others write too, appends, syncs and closes.
    pub(crate) async fn append_shared(&self, dir: Ino, name: &str, content: &[u8]) {
        let found = self
            .call(Call::Lookup {
                dir,
                name: name.into(),
            })
            .await;
        let Ok(Reply::Attr(attr)) = found else {
            panic!("{name}: {found:?}")
        };
        let ino = attr.ino;
        let flags = OpenFlags {
            append: true,
            ..read_write()
        };
        let opened = self.call(Call::Open { ino, flags }).await;
        let Ok(Reply::Opened(handle)) = opened else {
            panic!("{name}: {opened:?}")
        };
        let data = Bytes::copy_from_slice(content);
        let wrote = self.call(calls::write((ino, handle), None, data)).await;
        assert!(wrote.is_ok(), "{name}: {wrote:?}");
        let sync = calls::fsync(ino, Some(handle));
        let synced = self.call(sync).await;
        assert_eq!(synced, Ok(Reply::Done), "{name}");
        self.release(ino, handle).await;
    }

    /// How many names a directory has.
    pub(crate) async fn names(&self, ino: Ino) -> usize {
        self.try_names(ino).await.expect("it is listed")
    }

    pub(crate) async fn try_names(&self, ino: Ino) -> Result<usize, FsError> {
        let opened = self.call(Call::OpenDir { ino }).await?;
        let Reply::Opened(handle) = opened else {
            panic!("opendir: {opened:?}")
        };
        let (mut count, mut cookie) = (0, polyfs_schema::place::Cookie(0));
        loop {
            let read = self
                .call(Call::ReadDir {
                    ino,
                    handle,
                    cookie,
                    limit: 100,
                    plus: false,
                })
                .await?;
            let Reply::Entries(entries) = read else {
                panic!("readdir: {read:?}")
            };
            let Some(last) = entries.last() else { break };
            cookie = last.cookie;
            let real = |name: &[u8]| name != b"." && name != b"..";
            count += entries.iter().filter(|entry| real(&entry.name)).count();
        }
        self.call(Call::ReleaseDir { handle })
            .await
            .expect("closes");
        Ok(count)
    }
}
