//! The three ways in which a worker starts: by mounting, after a crash, and in an upgrade.
//!
//! fuser cannot join a connection after INIT. Each worker therefore starts its session on a socket, sends it INIT and the
//! inherited lock waits, parks the reader threads, and then puts the real descriptor in the socket's place.

use std::collections::BTreeSet;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{
    AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, IntoRawFd as _, OwnedFd, RawFd,
};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;

use fuser::{Session, SessionACL};
use nix::fcntl::OFlag;
use polyfs_client::DEFERRED_QUEUE;
use polyfs_client::kernel_cache::names;
use polyfs_client::programs::Fact;
use polyfs_driver::ClientHandle;
use polyfs_page_cache::{Event, OpenMode};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};

use super::connection::Connection;
use super::handover::{AdapterState, Handover, PARK_LIMIT};
use super::wire;
use crate::adapter::Adapter;
use crate::context::Context;
use crate::mount::flags::MountFlags;
use crate::mount::mountpoint::{self, MountError};
use crate::notify::notifier::{Notifier, Redirect, spawn_isolated};
use crate::protocol::capabilities::READER_THREADS;
use crate::saved::journal;
use crate::saved::open_files::OpenFiles;
use crate::saved::record::{MountInfo, Record};
use crate::session::{self, Mounted};

/// The caller of requests that the kernel has not sent.
const NO_THREAD: u32 = u32::MAX;

/// A session that is ready, but reads no requests yet. Dropping it leaves the mount as it is.
pub struct Worker {
    mounted: Mounted,
    handover: Handover,
    connection: Connection,
    cx: Arc<Context>,
    generation: u32,
    follows_crash: bool,
    has_stale_facts: bool,
}

impl Worker {
    /// Mounts `root` at `path` and serves it. The connection is for the keeper, and `device` is its
    /// [`SyncDevice`](crate::SyncDevice).
    ///
    /// # Errors
    /// As [`Mounted::new`], and if the root directory cannot be read.
    pub fn mount(
        client: &ClientHandle,
        root: Ino,
        path: &Path,
        options: &MountFlags,
        device: Option<BorrowedFd<'_>>,
    ) -> Result<(Mounted, Handover, Connection), MountError> {
        let path = mountpoint::prepare(path)?;
        let failed = |error: io::Error| MountError::failed(&path, error);
        let cx = Context::start(client, root).map_err(failed)?;
        let (first, readers, undo) = session::mount(&cx, &path, options, device)?;
        let connection = Connection {
            info: MountInfo {
                path: path.as_os_str().as_encoded_bytes().to_vec(),
                device: mountpoint::mounted_device(&path),
                root,
                protocol: *readers.protocol.get().expect("mounting includes INIT"),
            },
            device: first.as_fd().try_clone_to_owned().map_err(failed)?,
            journal: journal::create().map_err(failed)?,
        };
        let queue = connection.open_queue(0).map_err(failed)?;
        let events = Arc::clone(&cx.events);
        let worker = Self::attach(cx, connection, queue.into(), 0, None).map_err(failed)?;
        let serving = worker.start_reading().map_err(failed)?;
        // Dropping them would unmount.
        std::mem::forget((first, undo));
        session::raise_read_ahead(&path);
        let root = path.clone();
        let probe = spawn_isolated(None, move || std::fs::metadata(root)).map_err(failed)?;
        probe.join().expect("stat does not panic").map_err(failed)?;
        events.start_and_wait();
        Ok(serving)
    }

    /// Follows a worker that has crashed, with a new client. `generation` must be higher than that of any worker that has served.
    ///
    /// # Errors
    /// If the process runs out of descriptors or threads.
    pub fn recover(
        client: &ClientHandle,
        connection: Connection,
        generation: u32,
    ) -> io::Result<Self> {
        let (cx, queue) = (
            Context::start(client, connection.info.root)?,
            connection.open_queue(0)?,
        );
        let mut worker = Self::attach(
            cx,
            connection,
            queue.into(),
            generation,
            Some(&Record::default()),
        )?;
        worker.follows_crash = true;
        Ok(worker)
    }

    /// Follows a suspended worker of the same generation, with its client and its [`Handover::queue`].
    ///
    /// # Errors
    /// If this build lacks a capability that the mount uses, or could not release a lock. The suspended worker can then resume.
    pub fn adopt(
        client: &ClientHandle,
        connection: Connection,
        generation: u32,
        record: &Record,
        queue: OwnedFd,
    ) -> io::Result<Self> {
        if record
            .locks
            .flocks
            .iter()
            .any(|it| it.held && !it.independent)
        {
            return Err(io::Error::other(
                "a program holds a flock that it took before the mount knew the feature level; reload again after it has closed the file",
            ));
        }
        let cx = Context::start(client, connection.info.root)?;
        let mut worker = Self::attach(cx, connection, queue, generation, Some(record))?;
        worker.has_stale_facts = !record.keeps_facts;
        Ok(worker)
    }

    /// Starts reading requests. The previous worker must be dead.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn serve(self) -> io::Result<(Mounted, Handover, Connection)> {
        let events = Arc::clone(&self.cx.events);
        self.start_reading().inspect(|_| events.start())
    }

    fn start_reading(mut self) -> io::Result<(Mounted, Handover, Connection)> {
        let files = Arc::new(OpenFiles::load(&self.connection.journal, self.generation)?);
        if self.has_stale_facts {
            // The client then drops all others but the fences.
            files.with_journal(|it| it.set_fact(Fact::Contact, None));
        }
        self.cx.requests.track(Arc::clone(&files));
        let (journal, events) = (Arc::clone(&files), Arc::downgrade(&self.cx.events));
        if let Some(crashed) = files.with_journal(|it| it.session()) {
            self.cx.events.add_session(crashed);
        }
        self.cx.client.on_session(Box::new(move |session| {
            journal.set_session(session);
            events.upgrade().inspect(|it| it.add_session(session));
        }));
        let journal = Arc::clone(&files);
        polyfs_driver::health::on_unreported_loss(
            &self.cx.client,
            files.has_unreported_loss(),
            Box::new(move |is_unreported| journal.set_unreported_loss(is_unreported)),
        );
        self.cx.requests.follow_programs();
        if self.follows_crash {
            self.apply_crash(&files);
            // The crashed worker's cached names are unknown, so they must expire.
            std::thread::sleep(names::LIFE_UNCONFIRMED);
        }
        self.handover.resume();
        self.mounted.take_charge();
        Ok((self.mounted, self.handover, self.connection))
    }

    fn apply_crash(&self, files: &Arc<OpenFiles>) {
        let (client, damage) = (self.mounted.client(), files.recover());
        client.start_handles_at(files.first_handle.0);
        client.mark_lost(&damage.lost);
        client.inherit_unconfirmed(&files.with_journal(|it| it.unconfirmed()));
        self.handover.inherit_listings(&damage.listings);
        let mount = self.mounted.path().display();
        for ino in damage.lost.into_iter().filter(|ino| *ino != DEFERRED_QUEUE) {
            tracing::error!(target: polyfs_driver::LOSS_LOG_TARGET, %mount, ino = ino.0, "writes may have been lost in a worker crash; `find -inum` shows the file");
        }
        if !damage.locked.is_empty() {
            tracing::warn!(%mount, files = damage.locked.len(), "locks were lost in a worker crash; programs get EIO until they reopen the files");
        }
        for &(ino, handle, is_writable) in &damage.open {
            let mode = OpenMode {
                can_dirty: is_writable,
                ..OpenMode::default()
            };
            self.cx.pages.handle(ino, Event::Inherited(handle, mode));
        }
        let open: BTreeSet<Ino> = damage.open.iter().map(|(ino, ..)| *ino).collect();
        for number in open.into_iter().map(|ino| self.cx.numbers.number(ino)) {
            let drop = move |kernel: &Notifier| kernel.drop_pages(number, 0..u64::MAX);
            self.cx.invalidator.run_detached(drop);
        }
        for (ino, old) in damage.readers {
            self.reopen(Arc::clone(files), ino, old);
        }
    }

    /// Does not wait for the first use, because the file must survive an unlink. If this fails, that use tries again.
    fn reopen(&self, files: Arc<OpenFiles>, ino: Ino, old: Handle) {
        let (client, step) = (self.cx.client.clone(), self.cx.requests.activity.begin());
        let opened = move |outcome: Outcome| {
            if let Ok(Reply::Opened(handle)) = outcome
                && !files.reopened(old, handle)
            {
                client.call(
                    Call::Release {
                        ino,
                        handle,
                        owner: None,
                    },
                    Box::new(drop),
                );
            }
            drop(step);
        };
        let flags = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        self.cx
            .client
            .call(Call::Open { ino, flags }, Box::new(opened));
    }

    /// `record` is `None` in the first worker, which narrows the kernel's offer to what it has accepted.
    fn attach(
        cx: Arc<Context>,
        mut connection: Connection,
        queue: OwnedFd,
        generation: u32,
        record: Option<&Record>,
    ) -> io::Result<Self> {
        let info = &mut connection.info;
        let adapter = Adapter::new(&cx);
        let state = AdapterState::of(&adapter);
        if let Some(record) = record {
            state.readers.protocol.get_or_init(|| info.protocol);
            state.import(record);
        }
        let (kernel, socket) = UnixDatagram::pair()?;
        let number = socket.as_raw_fd();
        kernel.set_write_timeout(Some(PARK_LIMIT))?;
        kernel.send(&wire::init(info.protocol))?;
        // The kernel keeps other users out of a private mount.
        let config = session::config(&MountFlags::default(), SessionACL::All);
        let session = Session::from_fd(adapter, socket.into(), SessionACL::All, config)?;
        let mut reply = [0; 256];
        kernel.recv(&mut reply)?;
        let accepted = wire::accepted_capabilities(&reply);
        let missing = info.protocol.capabilities & !accepted;
        if record.is_some() && missing != 0 {
            return Err(io::Error::other(format!(
                "this build lacks FUSE capabilities that the mount uses ({missing:#x}); unmount and mount again"
            )));
        }
        info.protocol.capabilities = accepted;

        let session = ManuallyDrop::new(session.spawn().map_err(polyfs_threads::refused)?);
        replay(&kernel, &state, record)?;
        replace_descriptor(number, &queue)?;
        let redirect = Redirect {
            device: connection.device.try_clone()?.into_raw_fd(),
            session: number,
        };
        let notifier = Notifier::new(session.notifier(), number, Some(redirect))?;
        let mounted = Mounted::attached(
            &cx,
            Arc::clone(&state.readers),
            info.path(),
            info.device.clone(),
        );
        session::connect(&cx, &mounted, &notifier)?;
        let handover = Handover::new(state, notifier, info.clone(), queue);
        Ok(Self {
            mounted,
            handover,
            connection,
            cx,
            generation,
            follows_crash: false,
            has_stale_facts: false,
        })
    }
}

/// Brings a new session into the state of a suspended one: lock waits held, readers parked.
fn replay(kernel: &UnixDatagram, state: &AdapterState, record: Option<&Record>) -> io::Result<()> {
    state.cx.requests.hold_lock_waits();
    state.readers.park_for(NO_THREAD);
    for wait in record.iter().flat_map(|record| &record.locks.waits) {
        kernel.send(&wire::lock_wait(wait))?;
    }
    for _ in 0..READER_THREADS {
        kernel.send(&wire::statfs(NO_THREAD))?;
    }
    if state.readers.wait_until_parked(PARK_LIMIT) {
        Ok(())
    } else {
        // fuser does not report that a reader was refused.
        Err(polyfs_threads::refused(io::Error::other(
            "the FUSE session did not start",
        )))
    }
}

#[expect(unsafe_code, reason = "fuser owns the descriptor")]
fn replace_descriptor(session: RawFd, queue: &OwnedFd) -> io::Result<()> {
    // SAFETY: the session is never dropped, so the number is open; it is not closed here.
    let mut session = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(session) });
    Ok(nix::unistd::dup3(queue, &mut session, OFlag::O_CLOEXEC)?)
}
