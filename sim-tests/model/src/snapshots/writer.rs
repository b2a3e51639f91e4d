//! A program that takes turns with others at changing directories. They coordinate outside the filesystem.

use std::collections::BTreeMap;

use polyfs_schema::attr::{FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, LockOwner, OpenFlags, Reply, XattrMode};

use super::change::{Change, Edit};
use super::image::{Files, Node, Tree};
use super::ledger::Chain;
use super::scenario::Scenario;
use crate::burst::calls::{fsync, rename};
use crate::calls;

pub(super) async fn run(scenario: &Scenario<'_>) {
    let (cluster, mut mounts) = (scenario.cluster, BTreeMap::new());
    while let Some(volume) = next_volume(scenario).await {
        let mount = match mounts.remove(&volume) {
            Some(mount) => mount,
            None => cluster.mount(&volume, None).await,
        };
        let turn = Turn::begin(scenario, Files { cluster, mount }, &volume);
        match turn.run().await {
            Ok(()) if scenario.below(30) == 0 => cluster.unmount(mount).await,
            Ok(()) => drop(mounts.insert(volume, mount)),
            Err(error) => {
                // After lost deferred changes, a call may fail in any way, but fsync reports the loss.
                let is_outage = matches!(error, FsError::Io | FsError::NoSpace)
                    || turn.sync(mount.root, None).await.is_err();
                assert!(
                    scenario.plan.has_faults && is_outage,
                    "a writer's call failed: {error:?} in {volume}{}",
                    turn.top
                );
                cluster.crash(mount);
                scenario.mark("writer crashed");
            }
        }
    }
    for mount in mounts.into_values() {
        cluster.unmount(mount).await;
    }
}

async fn next_volume(scenario: &Scenario<'_>) -> Option<String> {
    while !scenario.is_over.get() {
        if let (volume, left @ 1..) = &mut *scenario.burst.borrow_mut() {
            *left -= 1;
            return Some(volume.clone());
        }
        if scenario.below(60) == 0 {
            return Some(scenario.any_volume());
        }
        scenario.pause(100).await;
    }
    None
}

/// A few changes to one directory through one mount, and an fsync.
struct Turn<'a> {
    scenario: &'a Scenario<'a>,
    files: Files<'a>,
    volume: &'a str,
    top: String,
}

impl<'a> Turn<'a> {
    fn begin(scenario: &'a Scenario<'a>, files: Files<'a>, volume: &'a str) -> Self {
        let mut ledgers = scenario.ledgers.borrow_mut();
        let ledger = ledgers
            .get_mut(volume)
            .expect("volumes outlive the writers");
        if ledger.is_clone {
            scenario.mark("clone written");
        }
        if ledger.chains.values().all(|it| it.is_taken) {
            ledger
                .chains
                .insert(format!("/d{}", scenario.now()), Chain::new(Tree::new()));
        }
        let mut free: Vec<_> = ledger
            .chains
            .iter_mut()
            .filter(|(_, it)| !it.is_taken)
            .collect();
        let (top, chain) = free.swap_remove(scenario.below(free.len()));
        chain.is_taken = true;
        Self {
            scenario,
            files,
            volume,
            top: top.clone(),
        }
    }

    fn chain<T>(&self, visit: impl FnOnce(&mut Chain) -> T) -> T {
        let mut ledgers = self.scenario.ledgers.borrow_mut();
        visit(
            ledgers
                .get_mut(self.volume)
                .and_then(|it| it.chains.get_mut(&self.top))
                .expect("the turn has its chain"),
        )
    }

    async fn run(&self) -> Result<(), FsError> {
        let Scenario { random, plan, .. } = self.scenario;
        for _ in 0..=self.scenario.below(4) {
            let (path, change) = self.chain(|it| {
                Change::draw(
                    &mut random.borrow_mut(),
                    &self.top,
                    it.tree(),
                    plan.has_large_files,
                )
            });
            self.change(&path, &change).await?;
        }
        self.sync(self.files.mount.root, None).await?;
        self.chain(|it| it.is_taken = false);
        Ok(())
    }

    async fn change(&self, path: &str, change: &Change) -> Result<(), FsError> {
        let files = self.files;
        let (dir, name) = files.parent(path).await?;
        let call = match change.clone() {
            Change::Make(Node {
                kind,
                mode,
                uid,
                content,
                ..
            }) => {
                let new = NewInode {
                    kind,
                    mode,
                    uid,
                    gid: 7,
                    rdev: 0,
                    target: content,
                };
                match kind == FileKind::Regular {
                    true => Call::Create {
                        dir,
                        name,
                        new,
                        flags: OpenFlags {
                            exclusive: true,
                            ..OpenFlags::READ_WRITE
                        },
                    },
                    false => Call::Make { dir, name, new },
                }
            }
            Change::Remove(FileKind::Directory) => Call::RemoveDir {
                dir,
                name,
                victim: Some(files.resolve(path).await?),
            },
            Change::Remove(_) => Call::Unlink { dir, name },
            Change::RenameTo(to) => rename((dir, name), files.parent(&to).await?),
            Change::LinkTo(to) => {
                let (to_dir, to_name) = files.parent(&to).await?;
                Call::Link {
                    ino: files.resolve(path).await?,
                    to_dir,
                    to_name,
                }
            }
            Change::SetMode(mode) => Call::SetAttr {
                ino: files.resolve(path).await?,
                set: SetAttr {
                    mode: Some(mode),
                    ..SetAttr::default()
                },
                size: None,
                handle: None,
            },
            Change::SetXattr(name, Some(value)) => Call::SetXattr {
                ino: files.resolve(path).await?,
                name: name.into(),
                value,
                mode: XattrMode::Set,
            },
            Change::SetXattr(name, None) => Call::RemoveXattr {
                ino: files.resolve(path).await?,
                name: name.into(),
            },
            Change::Edit(edit) => {
                // Content is not ordered after deferred metadata.
                self.sync(dir, None).await?;
                let ino = files.resolve(path).await?;
                return self
                    .edit_file(path, ino, files.open(ino, true).await?, Some(edit))
                    .await;
            }
        };
        match self.record(path, change, call).await? {
            Reply::Created(attr, handle) => self.edit_file(path, attr.ino, handle, None).await,
            _ => Ok(()),
        }
    }

    /// Edits an open file a few times, checks its content and closes it.
    async fn edit_file(
        &self,
        path: &str,
        ino: Ino,
        handle: Handle,
        mut first: Option<Edit>,
    ) -> Result<(), FsError> {
        let Scenario { random, plan, .. } = self.scenario;
        let node = || self.chain(|it| it.tree()[path].clone());
        for _ in 0..=self.scenario.below(3) {
            let edit = first.take().unwrap_or_else(|| {
                Edit::draw(
                    &mut random.borrow_mut(),
                    node().content.len(),
                    plan.has_large_files,
                )
            });
            let call = match &edit {
                Edit::Write(range, byte) => calls::write(
                    (ino, handle),
                    Some(range.start as u64),
                    vec![*byte; range.len()].into(),
                ),
                Edit::Punch(range) => calls::allocate(
                    (ino, handle),
                    range.start as u64,
                    range.len() as u64,
                    AllocateMode::Punch,
                ),
                Edit::Truncate(size) => Call::SetAttr {
                    ino,
                    set: SetAttr::default(),
                    size: Some(*size as u64),
                    handle: Some(handle),
                },
            };
            self.record(path, &Change::Edit(edit), call).await?;
            match self.scenario.below(16) {
                0 => self.scenario.pause(900).await,
                1..5 => drop(
                    self.files
                        .call(calls::flush((ino, handle), LockOwner(1)))
                        .await?,
                ),
                _ => {}
            }
            self.sync(ino, Some(handle)).await?;
        }
        if self.scenario.below(4) == 0 {
            let found = Node {
                content: self.files.read(ino, handle).await?,
                ..node()
            };
            assert_eq!(
                found,
                node(),
                "a volume shows a state that never existed: {}{path}",
                self.volume
            );
        }
        self.files.release(ino, handle).await
    }

    async fn record(&self, path: &str, change: &Change, call: Call) -> Result<Reply, FsError> {
        self.chain(|it| it.invoke(path, change, self.scenario.now()));
        let reply = self.files.call(call).await?;
        self.chain(|it| it.returned(self.scenario.now()));
        if self.scenario.plan.has_faults && self.scenario.below(400) == 0 {
            // The mount crashes, perhaps in the middle of its write-back.
            futures::future::select(
                self.files.cluster.call(self.files.mount, Call::SYNC_MOUNT),
                Box::pin(self.scenario.pause(40)),
            )
            .await;
            return Err(FsError::Io);
        }
        self.scenario.postpone_sync(self.volume).await;
        Ok(reply)
    }

    async fn sync(&self, ino: Ino, handle: Option<Handle>) -> Result<(), FsError> {
        self.files.call(fsync(ino, handle)).await?;
        self.chain(|it| it.synced(self.scenario.now()));
        Ok(())
    }
}
