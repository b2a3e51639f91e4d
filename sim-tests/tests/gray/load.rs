//! A mount under a steady load: fsyncs of a locked file, large writes, creates, cold reads and checks of another mount's lock.

use std::time::Duration;

use futures::channel::oneshot;
use openraft_rt::AsyncRuntime as _;
use polyfs_access::Access;
use polyfs_client::ClientConfig;
use polyfs_driver::{self as driver, ClientHandle};
use polyfs_model::availability::{Failure, Kind, Record, Worker};
use polyfs_model::calls;
use polyfs_net::Runtime;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{PAGE_BYTES, WRITE_BACK_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, Reply};

/// A payload above 256 KiB is written to the data disk before the log.
const WRITE_BYTES: usize = 260 << 10;
/// Large enough to be read off the group's task.
const LARGE_BYTES: usize = 64 << 10;
/// The cold file has so many large blocks, each filled with its number.
const COLD_BLOCKS: u8 = 8;
/// The file of large writes grows to so many blocks.
const LARGE_BLOCKS: u64 = 32;
const HOLDER: LockOwner = LockOwner(1);
const WHOLE_FILE: LockRange = calls::range(0, u64::MAX, LockKind::Exclusive);

#[derive(Clone, Copy)]
struct File {
    ino: Ino,
    handle: Handle,
}

impl File {
    fn write(self, offset: u64, data: Vec<u8>) -> Call {
        calls::write((self.ino, self.handle), Some(offset), data.into())
    }

    fn fsync(self) -> Call {
        calls::fsync(self.ino, Some(self.handle))
    }

    fn release(self) -> Call {
        calls::release((self.ino, self.handle))
    }

    fn of(reply: Reply) -> Self {
        let Reply::Created(attr, handle) = reply else {
            panic!("expected a new file: {reply:?}");
        };
        let ino = attr.ino;
        Self { ino, handle }
    }
}

fn create(dir: Ino, name: String) -> Call {
    let new = calls::new_inode(FileKind::Regular, 0o644);
    Call::Create {
        dir,
        name: name.into(),
        new,
        flags: OpenFlags::READ_WRITE,
    }
}

async fn call(client: &ClientHandle, call: Call) -> Outcome {
    let ino = match call {
        Call::Read { ino, .. } | Call::Write { ino, .. } | Call::Sync { ino, .. } => Some(ino),
        _ => None,
    };
    let (done, mut outcome) = oneshot::channel();
    let id = client.call(call, Box::new(move |outcome| drop(done.send(outcome))));
    loop {
        match <SimRuntime as Runtime>::Async::timeout(Duration::from_secs(1), &mut outcome).await {
            Ok(Ok(outcome)) => return outcome,
            // The process is ending.
            Ok(Err(oneshot::Canceled)) => return std::future::pending().await,
            Err(_) => tracing::info!(?id, ?ino, wait = ?client.wait_of(id, ino), "a call waits"),
        }
    }
}

async fn mount(access: Access<SimRuntime>) -> (ClientHandle, Ino) {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    };
    let opened = driver::open_through(access, config).await;
    opened.expect("a healthy cluster can be mounted")
}

async fn recorded(client: &ClientHandle, record: &Record, worker: Worker, it: Call) -> Outcome {
    let id = record.begin(worker);
    let outcome = call(client, it).await;
    record.end(id, &outcome);
    outcome
}

async fn open_cold(client: &ClientHandle, ino: Ino) -> File {
    let flags = OpenFlags {
        write: false,
        direct: true,
        ..OpenFlags::READ_WRITE
    };
    match call(client, Call::Open { ino, flags }).await {
        Ok(Reply::Opened(handle)) => File { ino, handle },
        other => panic!("cannot open the cold file: {other:?}"),
    }
}

async fn read_cold(
    client: &ClientHandle,
    record: &Record,
    worker: Worker,
    file: File,
    round: u64,
) -> Result<(), FsError> {
    let block = round.to_le_bytes()[0] % COLD_BLOCKS;
    let bytes = [PAGE_BYTES, LARGE_BYTES][usize::from(block % 2)];
    let read = calls::read(
        (file.ino, file.handle),
        u64::from(block) * LARGE_BYTES as u64,
        bytes.try_into().expect("a read is small"),
    );
    if recorded(client, record, worker, read).await? != Reply::Data(vec![block; bytes].into()) {
        record.fail(worker, Failure::WrongData);
    }
    Ok(())
}

/// Starts a mount that only reads a cold file. It knows no log position, so at first only a leader can serve it.
pub(super) async fn start_reader(
    access: Access<SimRuntime>,
    number: usize,
    record: Record,
    ino: Ino,
) {
    let (runtime, (client, _)) = (access.runtime().clone(), mount(access).await);
    let file = open_cold(&client, ino).await;
    let worker = Worker {
        mount: number,
        kind: Kind::Read,
    };
    runtime.clone().spawn(async move {
        for round in 0..=u64::MAX {
            let _recorded = read_cold(&client, &record, worker, file, round).await;
            runtime.sleep(worker.kind.pause()).await;
        }
    });
}

/// A client and its open files. Its methods must run on its machine.
#[derive(Clone)]
pub(super) struct Mount {
    number: usize,
    pub(super) client: ClientHandle,
    record: Record,
    root: Ino,
    locked: File,
    large: File,
    cold: File,
}

impl Mount {
    /// Mounts the default volume, writes its files, and takes its lock.
    pub(super) async fn prepare(access: Access<SimRuntime>, number: usize, record: Record) -> Self {
        let (client, root) = mount(access).await;
        let must = |it| async { call(&client, it).await.expect("the cluster is healthy") };
        let name = |kind| format!("{kind}{number}");
        let locked = File::of(must(create(root, name("locked"))).await);
        let large = File::of(must(create(root, name("large"))).await);
        let written = File::of(must(create(root, name("cold"))).await);
        let content = (0..COLD_BLOCKS).map(|block| vec![block; LARGE_BYTES]);
        must(written.write(0, Vec::from_iter(content).concat())).await;
        must(written.fsync()).await;
        must(written.release()).await;
        let cold = open_cold(&client, written.ino).await;
        let lock = calls::set_lock(locked.ino, HOLDER, WHOLE_FILE, false);
        must(lock).await;
        Self {
            number,
            client,
            record,
            root,
            locked,
            large,
            cold,
        }
    }

    pub(super) fn cold_file(&self) -> Ino {
        self.cold.ino
    }

    /// The file whose lock it holds.
    pub(super) fn locked_file(&self) -> Ino {
        self.locked.ino
    }

    /// Starts a worker of each kind. Another mount holds the lock of `watched`.
    pub(super) fn start(&self, runtime: &SimRuntime, watched: Ino) {
        for kind in Kind::ALL {
            let (mount, clock) = (self.clone(), runtime.clone());
            runtime.spawn(async move {
                for round in 0..=u64::MAX {
                    // A failure is in the record, and ends only its round.
                    let _ = mount.work(kind, round, watched).await;
                    clock.sleep(kind.pause()).await;
                }
            });
        }
    }

    async fn work(&self, kind: Kind, round: u64, watched: Ino) -> Result<(), FsError> {
        let mount = self.number;
        let worker = Worker { mount, kind };
        let recorded = |it| recorded(&self.client, &self.record, worker, it);
        let fill = round.to_le_bytes()[0];
        match kind {
            Kind::Fsync => {
                // Beyond the size of an inline file, so that it commits in a data region.
                let offset = LARGE_BYTES as u64;
                recorded(self.locked.write(offset, vec![fill; 2 * PAGE_BYTES])).await?;
                recorded(self.locked.fsync()).await?;
            }
            Kind::LargeWrite => {
                let offset = round % LARGE_BLOCKS * WRITE_BYTES as u64;
                recorded(self.large.write(offset, vec![fill; WRITE_BYTES])).await?;
                recorded(self.large.fsync()).await?;
            }
            Kind::Create => {
                let name = format!("new{mount}-{round}");
                let file = File::of(recorded(create(self.root, name)).await?);
                recorded(file.release()).await?;
            }
            Kind::Read => read_cold(&self.client, &self.record, worker, self.cold, round).await?,
            Kind::LockCheck => {
                let test = Call::TestLock {
                    ino: watched,
                    owner: HOLDER,
                    lock: WHOLE_FILE,
                };
                if !matches!(recorded(test).await?, Reply::Lock(Some(_))) {
                    self.record.fail(worker, Failure::LockLost);
                }
            }
        }
        Ok(())
    }
}
