//! The lives of one machine: the one that makes the tree, the one that carries a sequence out, and those that find what
//! a power cut has left.
//!
//! Owns what runs on the machine in each. Deliberately judges nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::oneshot;
use polyfs_access::Access;
use polyfs_driver::ClientHandle;
use polyfs_model::calls;
use polyfs_model::history::History;
use polyfs_model::reference::Tree;
use polyfs_net::Runtime as _;
use polyfs_raft::store::StoreConfig;
use polyfs_runtime_sim::{Drive, Image, Moment, SimRuntime, Survivors};
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::limits::FIRST_REGIONS_PER_KIND;
use polyfs_schema::place::{Ino, PLACES};
use polyfs_schema::vfs::{Call, Handle, LockOwner, Outcome, Reply};
use polyfs_server::node::Node;
use polyfs_store::wal::LogConfig;

use super::operation::{
    LARGE_BYTES, MOUNT, Operation, SMALL_BYTES, Stage, Step, TO_WRITE, Thing, bytes, name,
    new_inode,
};
use crate::cluster::audit;
use crate::cluster::single_node::up;
use crate::cluster::small_store;
use crate::workload::{Notes, Seat, User, ask};

/// After this long without work the log has written down that all of it is durable.
const IDLE: Duration = Duration::from_millis(30);

/// What stands for the number of a step in the bytes that are written before and after a sequence.
const BEFORE: usize = 3;
const AFTER: usize = 4;

/// Why a life did not go as it must, in words.
pub(super) type Wrong = String;

/// A change that a sequence made. Numbers count the disk's moments.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) call: Call,
    pub(super) outcome: Outcome,
    /// No moment before this one knows of it.
    pub(super) begun: usize,
    /// No moment from this one on may lose it; `None` when that was never promised.
    pub(super) durable: Option<usize>,
}

/// A sequence that was carried out, and a checkpoint after it.
pub(super) struct Run {
    pub(super) changes: Vec<Change>,
    /// The number of the checkpoint's first moment.
    pub(super) checkpoint: usize,
    /// The disk at each write and sync, and at the end.
    pub(super) moments: Vec<Moment>,
}

/// What a life after a power cut has found.
pub(super) struct Found {
    /// Everything read back, then some more work.
    pub(super) history: History,
    /// What fsck has to say, and calls that failed.
    pub(super) findings: Vec<String>,
}

/// A mount at work on the tree.
struct Mount {
    client: ClientHandle,
    drive: Drive,
    stage: Stage,
    changes: Vec<Change>,
}

/// As little as a store can do with: a start reads all of its log.
fn tiny() -> StoreConfig {
    let small = small_store();
    StoreConfig {
        log: LogConfig {
            segment_bytes: 512 << 10,
            batch_bytes_max: 256 << 10,
            ..small.log
        },
        ..small
    }
}

/// A node and a mount, when every group has its leader. From then on consensus has no timers: nobody else has to hear that
/// a leader lives, and that is most of what simulated time costs.
async fn start(runtime: &SimRuntime) -> Result<(Node<SimRuntime>, ClientHandle, Ino), Wrong> {
    let started = up(runtime, tiny()).await;
    let (node, client, root) = started.map_err(|error| error.to_string())?;
    for group in node.groups() {
        let raft = group.replica().raft();
        while !raft.is_leader() {
            runtime.sleep(IDLE).await;
        }
        raft.runtime_config().tick(false);
    }
    Ok((node, client, root))
}

/// Makes the tree that all sequences begin with; the disk afterwards.
pub(super) async fn found(runtime: SimRuntime, drive: Drive) -> Result<(Stage, Image), Wrong> {
    let (node, client, root) = start(&runtime).await?;
    let stage = Stage {
        tree: Tree::new(root, 0o755, 0, 0),
        things: BTreeMap::new(),
    };
    let mut mount = Mount::new(client, drive.clone(), stage);
    let here = mount.make_dir(root, 0).await?;
    let mut there = mount.make_dir(root, 1).await?;
    // Where a directory lives is drawn.
    while region(there) == region(here) {
        let (dir, name) = (root, name(1));
        mount
            .change(Call::RemoveDir {
                dir,
                name,
                victim: None,
            })
            .await?;
        there = mount.make_dir(root, 1).await?;
    }
    mount.stage.things.insert(Thing::Here, here);
    mount.stage.things.insert(Thing::There, there);
    for (file, len) in [(Thing::Small, SMALL_BYTES), (Thing::Large, LARGE_BYTES)] {
        for operation in [
            Operation::Create(Thing::Here),
            Operation::Write(Thing::New, 0, len),
        ] {
            let synced = true;
            mount.take(Step { operation, synced }, BEFORE).await?;
        }
        let made = mount.stage.things.remove(&Thing::New);
        mount.stage.things.extend(made.map(|ino| (file, ino)));
    }
    let (done, gone) = oneshot::channel();
    let done = move || done.send(()).unwrap_or_default();
    mount.client.unmount(Box::new(done));
    gone.await.map_err(|_| "the mount does not end")?;
    node.checkpoint().await.map_err(|error| error.to_string())?;
    Ok((mount.stage, drive.moment().cut(Survivors::Everything)))
}

/// Which meta region a directory lives in.
fn region(dir: Ino) -> u32 {
    dir.place().0 / (PLACES / FIRST_REGIONS_PER_KIND)
}

/// Carries out a sequence, and makes a checkpoint.
pub(super) async fn carry_out(
    runtime: SimRuntime,
    drive: Drive,
    stage: Stage,
    steps: Vec<Step>,
) -> Result<Run, Wrong> {
    let (node, client, _) = start(&runtime).await?;
    let mut mount = Mount::new(client, drive.clone(), stage);
    mount.warm_up().await?;
    node.checkpoint().await.map_err(|error| error.to_string())?;
    runtime.sleep(IDLE).await;
    drive.remember_moments();
    mount.changes.clear();
    for (number, step) in steps.into_iter().enumerate() {
        mount.take(step, number).await?;
    }
    runtime.sleep(IDLE).await;
    let checkpoint = drive.moments();
    node.checkpoint().await.map_err(|error| error.to_string())?;
    let mut moments = drive.take_moments();
    moments.push(drive.moment());
    Ok(Run {
        changes: mount.changes,
        checkpoint,
        moments,
    })
}

/// Starts after a power cut, reads everything back, has the cluster audited, and works on.
pub(super) async fn look(runtime: SimRuntime) -> Result<Found, Wrong> {
    let (node, client, root) = start(&runtime).await?;
    let notes = Notes::default();
    let user = User::new(runtime.clone(), client, Seat(0), &notes);
    user.read_back(root).await;
    let mut findings = audit(&runtime, Access::inside(node)).await;
    work_on(&user, root).await;
    let failures = notes.failures();
    findings.extend(failures.iter().map(|failure| format!("{failure:?}")));
    Ok(Found {
        history: notes.history(),
        findings,
    })
}

/// One more file, written and synced.
async fn work_on(user: &User<SimRuntime>, root: Ino) {
    let create = Call::Create {
        dir: root,
        name: name(7),
        new: new_inode(FileKind::Regular, 0o644),
        flags: TO_WRITE,
    };
    if let Ok(Reply::Created(attr, handle)) = user.change(create).await {
        let write = calls::write(
            (attr.ino, handle),
            Some(0),
            bytes(AFTER, 0, LARGE_BYTES).into(),
        );
        user.change(write).await.ok();
    }
}

impl Mount {
    const fn new(client: ClientHandle, drive: Drive, stage: Stage) -> Self {
        Self {
            client,
            drive,
            stage,
            changes: Vec::new(),
        }
    }

    async fn make_dir(&mut self, dir: Ino, number: u32) -> Result<Ino, Wrong> {
        let name = name(number);
        let new = new_inode(FileKind::Directory, 0o755);
        self.change(Call::Make { dir, name, new }).await?;
        Ok(self.stage.things[&Thing::New])
    }

    /// What a region's new leader must wait for, it has waited for afterwards.
    async fn warm_up(&mut self) -> Result<(), Wrong> {
        for dir in [Thing::Here, Thing::There] {
            let set = SetAttr {
                mode: Some(0o755),
                ..SetAttr::default()
            };
            let (ino, size, handle) = (self.stage.things[&dir], None, None);
            self.change(Call::SetAttr {
                ino,
                set,
                size,
                handle,
            })
            .await?;
        }
        Ok(())
    }

    /// Takes step `number` of a sequence.
    async fn take(&mut self, step: Step, number: usize) -> Result<(), Wrong> {
        let Step { operation, synced } = step;
        let file = operation.content_of().map(|file| self.stage.things[&file]);
        let mut opened = None;
        if let Some(ino) = file {
            let flags = TO_WRITE;
            match ask(&self.client, Call::Open { ino, flags }).await {
                Ok(Reply::Opened(handle)) => opened = Some((ino, handle)),
                other => return Err(format!("a file does not open: {other:?}")),
            }
        }
        let handle = opened.map_or(Handle(0), |(_, handle)| handle);
        let call = self.stage.call(operation, number, handle);
        let call = call.ok_or_else(|| format!("{operation:?} has nothing to do"))?;
        if let Reply::Created(attr, handle) = self.change(call).await? {
            opened = Some((attr.ino, handle));
        }
        if let Some(ino) = file.filter(|_| synced) {
            self.sync(ino).await?;
        }
        if let Some((ino, handle)) = opened {
            self.close(ino, handle).await?;
        }
        Ok(())
    }

    /// Makes a change, which must end as on a local filesystem.
    async fn change(&mut self, call: Call) -> Result<Reply, Wrong> {
        let begun = self.drive.moments();
        let outcome = ask(&self.client, call.clone()).await;
        let after = self.stage.after(&call, Some(&outcome));
        let (Some(after), Ok(reply)) = (after, &outcome) else {
            let tree = &self.stage.tree;
            let expected = tree.expects(MOUNT, &call, Some(&outcome));
            return Err(format!(
                "{call:?} ended with {outcome:?}, not with {expected}"
            ));
        };
        let reply = reply.clone();
        self.stage = after;
        // Names and permissions are promised when a call returns, content when it was synced.
        let durable = changed_content(&call)
            .is_none()
            .then(|| self.drive.moments());
        self.changes.push(Change {
            call,
            outcome,
            begun,
            durable,
        });
        Ok(reply)
    }

    /// fsync promises all that was written to the file before.
    async fn sync(&mut self, ino: Ino) -> Result<(), Wrong> {
        let (handle, data_only) = (None, false);
        let sync = Call::Sync {
            ino,
            handle,
            data_only,
        };
        ask(&self.client, sync)
            .await
            .map_err(|error| format!("fsync: {error}"))?;
        let now = self.drive.moments();
        for change in &mut self.changes {
            if changed_content(&change.call) == Some(ino) {
                change.durable.get_or_insert(now);
            }
        }
        Ok(())
    }

    async fn close(&self, ino: Ino, handle: Handle) -> Result<(), Wrong> {
        let owner = LockOwner(1);
        let flush = Call::Flush { ino, handle, owner };
        let release = Call::Release {
            ino,
            handle,
            owner: Some(owner),
        };
        for call in [flush, release] {
            ask(&self.client, call)
                .await
                .map_err(|error| format!("close: {error}"))?;
        }
        Ok(())
    }
}

/// The file whose content a call changes.
pub(super) fn changed_content(call: &Call) -> Option<Ino> {
    match call {
        Call::Write { ino, .. } | Call::Allocate { ino, .. } => Some(*ino),
        Call::SetAttr { ino, size, .. } => size.map(|_| *ino),
        _ => None,
    }
}
