//! A mounted volume, and the bytes that its files must have. Every call must succeed.

use std::collections::BTreeMap;
use std::ops::Range;

use polyfs_model::calls;
use polyfs_model::snapshots::{Cluster as _, Mount};
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Reply};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::cluster::Cluster;
use crate::cluster::snapshots::driver::Driver;
use crate::file;

/// The content of each file.
pub(super) type Files = BTreeMap<&'static str, Vec<u8>>;

#[derive(Debug)]
pub(super) enum Edit {
    /// Writes random bytes.
    Write(Range<usize>),
    Punch(Range<usize>),
    Truncate(usize),
    Delete,
}

/// Makes calls through one mount.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    cluster: &'a Cluster,
    driver: &'a Driver<'a>,
    mount: Mount,
}

impl<'a> Client<'a> {
    pub(super) async fn mount(
        cluster: &'a Cluster,
        driver: &'a Driver<'a>,
        volume: &str,
        snapshot: Option<&str>,
    ) -> Self {
        Self {
            cluster,
            driver,
            mount: driver.mount(volume, snapshot).await,
        }
    }

    async fn call(self, call: Call) -> Reply {
        let text = match &call {
            Call::Write { ino, .. } => format!("a write to {ino:?}"),
            other => format!("{other:?}"),
        };
        self.driver
            .call(self.mount, call)
            .await
            .unwrap_or_else(|error| {
                panic!(
                    "{text} failed at {:?}: {error}\n{}",
                    self.cluster.world.now(),
                    self.cluster.shared.story
                )
            })
    }

    async fn create(self, name: &str) -> (Ino, Handle) {
        let (dir, name, new) = (self.mount.root, name.into(), file::new(FileKind::Regular));
        match self
            .call(Call::Create {
                dir,
                name,
                new,
                flags: OpenFlags::READ_WRITE,
            })
            .await
        {
            Reply::Created(attr, handle) => (attr.ino, handle),
            other => panic!("create returned {other:?}"),
        }
    }

    async fn verify(self, name: &str, expected: &[u8]) {
        let Reply::Attr(attr) = self
            .call(Call::Lookup {
                dir: self.mount.root,
                name: name.into(),
            })
            .await
        else {
            panic!("expected attributes")
        };
        let (ino, flags) = (
            attr.ino,
            OpenFlags {
                write: false,
                ..OpenFlags::READ_WRITE
            },
        );
        let Reply::Opened(handle) = self.call(Call::Open { ino, flags }).await else {
            panic!("expected a handle")
        };
        let mut found = Vec::new();
        loop {
            let (offset, size) = (
                found.len() as u64,
                [777, 4096, 131_072, 600_001, 1 << 20][self.cluster.below(5)],
            );
            match self.call(calls::read((ino, handle), offset, size)).await {
                Reply::Data(bytes) if !bytes.is_empty() => found.extend_from_slice(&bytes),
                _ => break,
            }
        }
        assert!(
            found == expected,
            "wrong content: {name} ({ino:?}) has {} bytes of {}, and differs from {:?} on\n{}",
            found.len(),
            expected.len(),
            found.iter().zip(expected).position(|(a, b)| a != b),
            self.cluster.shared.story
        );
        self.call(calls::release((ino, handle))).await;
    }

    pub(super) async fn verify_and_unmount(self, files: &Files) {
        for (name, expected) in files {
            self.verify(name, expected).await;
        }
        self.driver.unmount(self.mount).await;
    }
}

/// A volume with two long-lived mounts, whose caches outlive seals and repairs.
pub(super) struct Volume<'a> {
    cluster: &'a Cluster,
    clients: [Client<'a>; 2],
    pub(super) name: &'static str,
    pub(super) files: Files,
}

impl<'a> Volume<'a> {
    pub(super) async fn mount(
        cluster: &'a Cluster,
        driver: &'a Driver<'a>,
        name: &'static str,
        files: Files,
    ) -> Self {
        let mount = || Client::mount(cluster, driver, name, None);
        Self {
            cluster,
            clients: [mount().await, mount().await],
            name,
            files,
        }
    }

    pub(super) async fn unmount(self) {
        for client in self.clients {
            client.verify_and_unmount(&self.files).await;
        }
    }

    /// Reads a file, if it exists, through either mount.
    pub(super) async fn verify(&self, name: &str) {
        if let Some(expected) = self.files.get(name) {
            self.clients[self.cluster.below(2)]
                .verify(name, expected)
                .await;
        }
    }

    /// Changes a file durably through either mount, after creating it if necessary.
    pub(super) async fn edit(&mut self, name: &'static str, edit: Edit) -> Ino {
        let client = self.clients[self.cluster.below(2)];
        let (ino, handle) = client.create(name).await;
        self.cluster
            .note(format!("{edit:?} of {}/{name} ({ino:?})", self.name));
        let content = self.files.entry(name).or_default();
        let call = match edit {
            Edit::Write(range) => {
                content.resize(content.len().max(range.end), 0);
                let (offset, bytes) = (Some(range.start as u64), &mut content[range]);
                ChaCha8Rng::seed_from_u64(self.cluster.world.random()).fill_bytes(bytes);
                calls::write((ino, handle), offset, bytes.to_vec().into())
            }
            Edit::Punch(range) => {
                let size = content.len();
                content[range.start.min(size)..range.end.min(size)].fill(0);
                calls::allocate(
                    (ino, handle),
                    range.start as u64,
                    range.len() as u64,
                    AllocateMode::Punch,
                )
            }
            Edit::Truncate(size) => {
                content.resize(size, 0);
                Call::SetAttr {
                    ino,
                    set: SetAttr::default(),
                    size: Some(size as u64),
                    handle: Some(handle),
                }
            }
            Edit::Delete => {
                self.files.remove(name);
                Call::Unlink {
                    dir: client.mount.root,
                    name: name.into(),
                }
            }
        };
        client.call(call).await;
        client.call(calls::fsync(ino, Some(handle))).await;
        client.call(calls::release((ino, handle))).await;
        ino
    }
}
