//! The waypoint server.
//!
//! Drives the waypoint's state machine with connections, a clock and a state file. A connection that sends anything but
//! a request is closed.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::waypoint::{Config, Input, Output, Token, Waypoint};
use polyfs_net::handshake::{self, PeerInfo};
use polyfs_net::runtime::{
    FrameReceiver, FrameSender, Lane, Listener, Net, NetError, Runtime, with_handshake,
};
use polyfs_net::wire::{HelloRefusal, Message};
use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::level::Levels;
use polyfs_schema::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKES_MAX, SILENCE_MAX};
use polyfs_schema::security::Principal;
use polyfs_schema::security::policy::waypoint_permits;
use polyfs_schema::stored::Stored;
use polyfs_schema::waypoint::{Reply, Request, WaypointId};
use polyfs_store::disk::{Dir, Disk as _, DiskError, OpenMode};
use thiserror::Error;

/// The time limit for receiving a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many, a node reconnects, and so resolves the waypoint's name again.
const REQUESTS_PER_CONNECTION: usize = 20;
/// How often old registrations are expired.
const TICK: Duration = Duration::from_secs(1);

/// The directory and name of the file in which a waypoint records that a cluster exists.
pub type StateFile<R> = (Arc<<R as Runtime>::Dir>, String);

/// Why a waypoint cannot start.
#[derive(Debug, Error)]
pub enum WaypointError {
    /// The address cannot be bound.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The state file cannot be read.
    #[error("the state file: {0}")]
    Disk(#[from] DiskError),
    /// The state file is damaged.
    #[error(
        "the state file is damaged ({0}); remove it, and the waypoint relearns the cluster when a member registers"
    )]
    Damaged(DecodeError),
    /// A newer release wrote the state file.
    #[error(
        "the state file was written by a newer polyfs ({0}); keep the file and use that version"
    )]
    Newer(DecodeError),
}

impl From<DecodeError> for WaypointError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Newer { .. } => Self::Newer(error),
            DecodeError::Invalid(_) | DecodeError::Trailing(..) => Self::Damaged(error),
        }
    }
}

struct Service<R: Runtime> {
    runtime: R,
    state: Option<StateFile<R>>,
    inner: Mutex<Inner>,
}

struct Inner {
    machine: Waypoint,
    waiting: SortedMap<Token, oneshot::Sender<Reply>>,
    next: Token,
}

/// Serves a waypoint at `listen` until the process exits, optionally with a state file. Returns the bound address.
///
/// # Errors
/// When the address cannot be bound or the state file cannot be read.
pub async fn serve<R: Runtime>(
    runtime: &R,
    listen: &str,
    state: Option<StateFile<R>>,
) -> Result<String, WaypointError> {
    let remembered = match &state {
        Some((dir, name)) => read(&**dir, name)?,
        None => None,
    };
    let drawn = u128::from(runtime.random()) << 64 | u128::from(runtime.random());
    let machine = Config {
        id: WaypointId(drawn),
        state_file: state.is_some(),
        remembered,
    };
    let service = Arc::new(Service {
        runtime: runtime.clone(),
        state,
        inner: Mutex::new(Inner {
            machine: Waypoint::new(machine, runtime.now()),
            waiting: SortedMap::new(),
            next: 0,
        }),
    });
    let listener = runtime.net().listen(listen).await?;
    let address = listener.address();
    runtime.spawn(Arc::clone(&service).accept(listener));
    runtime.spawn(service.tick());
    Ok(address)
}

fn read(dir: &impl Dir, name: &str) -> Result<Option<ClusterId>, WaypointError> {
    let mode = OpenMode {
        create: false,
        direct: false,
    };
    let file = match dir.open(name, mode) {
        Ok(file) => file,
        Err(DiskError::NotFound(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let len = usize::try_from(file.len()?).unwrap_or(usize::MAX);
    let mut bytes = vec![0; len.min(4096)];
    file.read_at(0, &mut bytes)?;
    Ok(Stored::from_stored(&bytes)?)
}

fn write(dir: &impl Dir, name: &str, cluster: Option<ClusterId>) -> Result<(), DiskError> {
    let new = format!("{name}.new");
    let mode = OpenMode {
        create: true,
        direct: false,
    };
    let file = dir.open(&new, mode)?;
    file.set_len(0)?;
    file.write_at(0, &cluster.to_stored())?;
    file.sync_data()?;
    dir.rename(&new, name)?;
    dir.sync()
}

impl<R: Runtime> Service<R> {
    async fn accept(self: Arc<Self>, mut listener: <R::Net as Net>::Listener) {
        let open = Arc::new(());
        loop {
            match listener.accept().await {
                Ok(_) if Arc::strong_count(&open) > HANDSHAKES_MAX => {
                    tracing::warn!("too many connections; closing one");
                }
                Ok((sender, receiver, from)) => {
                    let served = Arc::clone(&self).serve(sender, receiver, from, Arc::clone(&open));
                    self.runtime.spawn(served);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept connections");
                    self.runtime.sleep(TICK).await;
                }
            }
        }
    }

    /// `pending` counts the connection against the limit until its first request is answered.
    async fn serve(
        self: Arc<Self>,
        mut sender: impl FrameSender,
        mut receiver: impl FrameReceiver,
        from: String,
        pending: Arc<()>,
    ) {
        let mut pending = Some(pending);
        let mut timeout = with_handshake(self.runtime.net(), REQUEST_TIMEOUT);
        for _ in 0..REQUESTS_PER_CONNECTION {
            let served =
                R::Async::timeout(timeout, self.serve_one(&mut sender, &mut receiver)).await;
            match (served, pending.take()) {
                (Ok(Ok(())), _) if receiver.principal() == Principal::Cluster => {
                    // A starved member is late, and another handshake would make it later.
                    timeout = SILENCE_MAX;
                    continue;
                }
                (Ok(Ok(())), _) | (_, None) => {}
                (Ok(Err(error)), _) => {
                    handshake::warn_if_denied(&from, &error);
                    tracing::info!(from, %error, "connection closed");
                }
                (Err(_), _) => tracing::info!(from, "timed out waiting for a request"),
            }
            return;
        }
    }

    async fn serve_one(
        self: &Arc<Self>,
        sender: &mut impl FrameSender,
        receiver: &mut impl FrameReceiver,
    ) -> Result<(), NetError> {
        receiver.expect_small(HANDSHAKE_BYTES_MAX);
        let (request, info) = match Message::of(receiver.receive().await?) {
            Ok((
                Message::Ask {
                    version,
                    levels,
                    request,
                },
                payload,
            )) => {
                let checked = HelloRefusal::check(Levels::BUILD.with_older(), version, levels);
                (checked.map(|()| request), PeerInfo::decode(&payload)?)
            }
            Ok((Message::Hello(_), _)) => {
                let refusal = Message::Welcome(Err(HelloRefusal::IsWaypoint));
                return sender.send(vec![refusal.frame(vec![])]).await;
            }
            Ok(_) | Err(_) => return Err(NetError::Garbage("invalid request")),
        };
        let principal = receiver.principal();
        handshake::adopt(&self.runtime, principal, info.as_ref()).await;
        let reply = match request {
            Ok(request)
                if matches!(principal, Principal::Token(_)) && !waypoint_permits(&request) =>
            {
                return Err(NetError::Denied("a token may only locate the cluster"));
            }
            Ok(request) => Ok(self.answer(request).await.ok_or(NetError::Closed)?),
            Err(refusal) => Err(refusal),
        };
        let own = info.map(|_| PeerInfo::own(self.runtime.net()).encode());
        sender
            .send(vec![Message::Told(reply).frame(Vec::from_iter(own))])
            .await
    }

    /// `None` if the state file cannot be written, since the response would not be durable.
    async fn answer(self: &Arc<Self>, body: Request) -> Option<Reply> {
        let (told, wait) = oneshot::channel();
        let from = {
            let mut inner = self.inner.lock();
            inner.next += 1;
            let token = inner.next;
            inner.waiting.insert(token, told);
            token
        };
        self.feed(Input::Request { from, body });
        let reply = wait.await.ok();
        self.inner.lock().waiting.remove(&from);
        reply
    }

    fn feed(self: &Arc<Self>, input: Input) {
        let now = self.runtime.now();
        let mut inner = self.inner.lock();
        inner.waiting.retain(|_, told| !told.is_canceled());
        inner.machine.handle_input(now, input);
        while let Some(output) = inner.machine.poll_output() {
            match output {
                Output::Reply { to, reply } => {
                    if let Some(told) = inner.waiting.remove(&to) {
                        // The client may have disconnected.
                        let _ = told.send(reply);
                    }
                }
                Output::Remember(cluster) => self.remember(cluster),
            }
        }
    }

    fn remember(self: &Arc<Self>, cluster: Option<ClusterId>) {
        let Some((dir, name)) = self.state.clone() else {
            return;
        };
        let service = Arc::clone(self);
        self.runtime.spawn(async move {
            loop {
                let (dir, name) = (Arc::clone(&dir), name.clone());
                let written = service
                    .runtime
                    .blocking(Lane::Checkpoint, move || write(&*dir, &name, cluster));
                match written.await {
                    Ok(()) => return service.feed(Input::Remembered),
                    // Until the disk works again, the waiting clients get no response, and retry here or at another
                    // waypoint.
                    Err(error) => tracing::error!(%error, "cannot write the state file"),
                }
                service.runtime.sleep(TICK).await;
            }
        });
    }

    async fn tick(self: Arc<Self>) {
        loop {
            self.runtime.rest(TICK).await;
            self.feed(Input::Tick);
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_memory_disk::MemoryDir;

    use super::*;

    #[test]
    fn a_newer_state_file_is_not_reported_as_damaged() {
        let dir = MemoryDir::new(1);
        write(&dir, "state", Some(ClusterId(7))).expect("the disk works");
        assert_eq!(
            read(&dir, "state").expect("it is sound"),
            Some(ClusterId(7))
        );
        let mut image = dir.image("state");
        image[0] = <Option<ClusterId>>::VERSION + 1;
        dir.put_image("state", image.clone());
        let error = read(&dir, "state").expect_err("it is newer").to_string();
        assert!(error.contains("newer polyfs"), "{error}");
        assert!(!error.contains("remove"), "{error}");
        image.truncate(1);
        image[0] = <Option<ClusterId>>::VERSION;
        dir.put_image("state", image);
        let error = read(&dir, "state").expect_err("it is damaged").to_string();
        assert!(
            error.contains("damaged") && error.contains("remove"),
            "{error}"
        );
    }
}
