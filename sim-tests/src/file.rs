//! An open file of a mount, for calls that no history tells of: whoever makes them judges them.

use polyfs_driver::ClientHandle;
use polyfs_model::calls;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, CallContext, CopySource, Handle, OpenFlags, Reply};

use crate::workload::{ask, ask_with};

/// See the module.
pub(crate) struct File<'a> {
    client: &'a ClientHandle,
    ino: Ino,
    handle: Handle,
}

/// An inode of root's.
pub(crate) fn new(kind: FileKind) -> NewInode {
    calls::new_inode(kind, 0o755)
}

impl<'a> File<'a> {
    /// Opens it, and makes it if it is not there.
    pub(crate) async fn open(
        client: &'a ClientHandle,
        dir: Ino,
        name: &str,
    ) -> Result<Self, FsError> {
        let (name, new, flags) = (name.into(), new(FileKind::Regular), OpenFlags::READ_WRITE);
        match ask(
            client,
            Call::Create {
                dir,
                name,
                new,
                flags,
            },
        )
        .await?
        {
            Reply::Created(attr, handle) => Ok(Self {
                client,
                ino: attr.ino,
                handle,
            }),
            other => panic!("a create is answered with {other:?}"),
        }
    }

    /// pwrite(2).
    pub(crate) async fn write(&self, offset: usize, data: Vec<u8>) -> Result<(), FsError> {
        let call = calls::write((self.ino, self.handle), Some(offset as u64), data.into());
        ask(self.client, call).await.map(drop)
    }

    /// pwrite(2), then fsync(2).
    pub(crate) async fn save(&self, offset: usize, data: Vec<u8>) -> Result<(), FsError> {
        let Self {
            client,
            ino,
            handle,
        } = *self;
        self.write(offset, data).await?;
        let (handle, data_only) = (Some(handle), false);
        ask(
            client,
            Call::Sync {
                ino,
                handle,
                data_only,
            },
        )
        .await
        .map(drop)
    }

    /// copy_file_range(2) from the same offset of `source`. Returns the bytes copied.
    pub(crate) async fn copy_from(
        &self,
        source: &Self,
        offset: usize,
        len: u64,
    ) -> Result<usize, FsError> {
        let offset = offset as u64;
        let copy_from = Some(CopySource {
            ino: source.ino,
            handle: source.handle,
            offset,
        });
        let call = calls::allocate((self.ino, self.handle), offset, len, AllocateMode::Extend);
        match ask_with(
            self.client,
            CallContext {
                copy_from,
                ..CallContext::default()
            },
            call,
        )
        .await?
        {
            Reply::Written(bytes) => Ok(bytes as usize),
            other => panic!("a copy is answered with {other:?}"),
        }
    }

    /// All of it.
    pub(crate) async fn content(&self) -> Result<Vec<u8>, FsError> {
        let Self {
            client,
            ino,
            handle,
        } = *self;
        let mut content = Vec::new();
        loop {
            let (offset, size) = (content.len() as u64, 1 << 20);
            match ask(client, calls::read((ino, handle), offset, size)).await? {
                Reply::Data(bytes) if bytes.is_empty() => return Ok(content),
                Reply::Data(bytes) => content.extend_from_slice(&bytes),
                other => panic!("a read is answered with {other:?}"),
            }
        }
    }

    pub(crate) async fn close(self) -> Result<(), FsError> {
        let (ino, handle, owner) = (self.ino, self.handle, None);
        ask(self.client, Call::Release { ino, handle, owner })
            .await
            .map(drop)
    }
}
