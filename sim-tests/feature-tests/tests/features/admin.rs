//! The admin commands, repeated as an operator would while the cluster is unavailable. Each panics if it keeps failing.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::time::Duration;

use polyfs_access::tolerance::{Depth, assess};
use polyfs_access::volume::allowance::{Allowance, Shortage};
use polyfs_access::volume::clones::{self, CloneError, Overrides};
use polyfs_access::volume::{self, declarations, erasure, occupants, staging, succession};
use polyfs_access::{Access, fsck, rollback, security, snapshot, status};
use polyfs_master::operator::{Answer, Order, Request};
use polyfs_master::tolerance::Tolerance;
use polyfs_net::wire::Reply;
use polyfs_region::audit::Finding;
use polyfs_runtime_sim::{SimRuntime, World};
use polyfs_schema::ids::{NodeId, Renewal, SessionId, VolumeId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Place;
use polyfs_schema::pool::{Policy, PolicyError};
use polyfs_schema::request::{self, Aside, Header, RequestBody, Space};
use polyfs_schema::security::{NewToken, Principal, PublicKey, TokenRequest};
use polyfs_schema::snapshot::{SnapshotError, SnapshotInfo, VolumeEra};
use polyfs_schema::task::{TaskReply, TaskRequest};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::declaration::Declaration;
use polyfs_schema::volume::space::SpaceStatus;
use polyfs_schema::volume::{Quota, ReleaseScope, Setting, VolumeError, VolumeInfo, VolumeOptions};
use polyfs_sim_tests::cluster::testbed::{Process, Testbed};

/// Longer than any fault, and than the sessions of crashed mounts.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(300);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Admin {
    world: World,
    process: RefCell<Process>,
    /// How many commands have drained or removed a node. Only those may lower the number of voters.
    pub(super) removals: Cell<usize>,
    /// The volumes that it creates have replicated metadata, unless they defer.
    pub(super) replicates: Cell<bool>,
}

impl Admin {
    pub(super) fn start(bed: &Testbed) -> Self {
        let process = bed.start_process(&bed.guests()[0], Principal::Cluster);
        Self {
            world: bed.world().clone(),
            process: process.into(),
            replicates: Cell::new(false),
            removals: Cell::new(0),
        }
    }

    /// Connects to the cluster that `recover` has made. The old process must have crashed.
    pub(super) fn restart(&self, bed: &Testbed) {
        self.process.swap(&Self::start(bed).process);
    }

    pub(super) async fn retry<A, T, E, F>(
        &self,
        command: &str,
        arguments: A,
        attempt: impl Fn(Access<SimRuntime>, A) -> F + Copy + Send + 'static,
    ) -> T
    where
        A: Clone + Debug + Send + 'static,
        T: Send + 'static,
        E: Debug + Send + 'static,
        F: Future<Output = Result<T, E>> + Send,
    {
        let deadline = self.world.now() + PATIENCE;
        loop {
            let (process, copy) = (self.process.borrow().clone(), arguments.clone());
            match process.run(move |access| attempt(access, copy)).await {
                Ok(value) => return value,
                Err(error) => assert!(
                    self.world.now() < deadline,
                    "{command} {arguments:?} keeps failing: {error:?}"
                ),
            }
            self.world.sleep(PAUSE).await;
        }
    }

    pub(super) async fn order(&self, order: Order) -> Answer {
        if matches!(order, Order::Drain { .. } | Order::Remove { .. }) {
            self.removals.update(|it| it + 1);
        }
        let send = |access, order| async move {
            let answer = status::operate(&access, &Request::Order(order)).await;
            answer.ok_or("the master is unreachable")
        };
        let answer = self.retry("order", order.clone(), send).await;
        tracing::info!("{order:?}: {answer:?}");
        answer
    }

    /// `polyfs node release`.
    pub(super) async fn release(&self, node: NodeId) {
        let send = |access, node| async move { rollback::release(&access, node).await };
        self.retry("release", node, send).await;
    }

    /// A node's response to one request; `None` if there is none in time.
    pub(super) async fn request_once(
        &self,
        node: NodeId,
        request: request::Request,
    ) -> Option<request::Answer> {
        let process = self.process.borrow().clone();
        let send = move |access: Access<SimRuntime>| async move {
            match access
                .request_once(node, request, Duration::from_secs(1))
                .await
            {
                Some((Reply::Answer(answer), _)) => Some(answer),
                _ => None,
            }
        };
        process.run(send).await
    }

    /// What `polyfs status` shows.
    pub(super) async fn status(&self) -> (status::ClusterView, Tolerance) {
        let process = self.process.borrow().clone();
        let fetch = |access| async move {
            let view = status::look(&access).await;
            let tolerance = assess(&access, &view, Depth::Quick).await.tolerance;
            (view, tolerance)
        };
        process.run(fetch).await
    }

    pub(super) async fn set(&self, name: &str, value: impl ToString) {
        let (name, value) = (name.into(), value.to_string());
        let answer = self.order(Order::Set { name, value }).await;
        assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
    }

    pub(super) async fn task_request(&self, request: TaskRequest) -> TaskReply {
        self.retry("task request", request, |access, request| async move {
            let reply = polyfs_access::tasks::request(&access, request).await;
            reply.filter(|it| *it != TaskReply::Unsupported).ok_or(())
        })
        .await
    }

    pub(super) async fn volumes(&self) -> Vec<VolumeInfo> {
        let list = |access, ()| async move { volume::list(&access).await };
        self.retry("volume list", (), list).await
    }

    pub(super) async fn volume(&self, name: &str) -> VolumeInfo {
        let find = |access, name: String| async move { volume::find(&access, &name).await };
        self.retry("volume find", name.to_owned(), find).await
    }

    /// Creates a volume unless it exists, and applies its settings.
    pub(super) async fn create_volume(
        &self,
        name: &str,
        is_deferred: bool,
        is_exclusive: bool,
    ) -> VolumeInfo {
        let create = |access, (name, choices): (String, [(Setting, bool); 3])| async move {
            let created = volume::create(&access, &name, &VolumeOptions::default()).await?;
            volume::configure(&access, &created, &choices).await
        };
        let choices = [
            (Setting::DeferredMetadata, is_deferred),
            (
                Setting::ReplicatedMetadata,
                self.replicates.get() && !is_deferred,
            ),
            (Setting::Exclusive, is_exclusive),
        ];
        let arguments = (name.to_owned(), choices);
        self.retry("volume create", arguments, create).await
    }

    /// Creates a volume unless it exists, and chooses no settings.
    pub(super) async fn create_plain_volume(&self, name: &str) -> VolumeInfo {
        let create = |access, name: String| async move {
            volume::create(&access, &name, &VolumeOptions::default()).await
        };
        self.retry("volume create", name.to_owned(), create).await
    }

    pub(super) async fn create_with_policy(&self, name: &str, policy: Policy) -> VolumeInfo {
        tracing::info!("creating {name} with {policy:?}");
        let create = |access, (name, policy): (String, Policy)| async move {
            let options = VolumeOptions::default();
            volume::policy::create(&access, &name, &options, &[], Some(&policy)).await
        };
        self.retry("volume create", (name.to_owned(), policy), create)
            .await
    }

    /// The volume keeps its policy if the new one conflicts with another volume's.
    pub(super) async fn set_policy(&self, name: &str, policy: Policy) {
        tracing::info!("giving {name} {policy:?}");
        let set = |access, (name, policy): (String, Policy)| async move {
            let found = volume::find(&access, &name).await?;
            match volume::policy::set(&access, &found, policy).await {
                Err(error) if is_conflicting_policy(&error) => Ok(found),
                result => result,
            }
        };
        self.retry("volume set", (name.to_owned(), policy), set)
            .await;
    }

    /// The regions whose sealed blocks the master has yet to count.
    pub(super) async fn unreported_regions(&self) -> u64 {
        let read = |access, ()| async move { erasure::status(&access).await };
        let status = self.retry("status", (), read).await;
        status.map_or(0, |it| it.unreported_regions)
    }

    pub(super) async fn has_setting(&self, id: VolumeId, setting: Setting) -> bool {
        let read = |access, ()| async move { volume::settings(&access).await };
        let settings = self.retry("volume list", (), read).await;
        settings.get(&id).is_some_and(|it| it.has(setting))
    }

    pub(super) async fn declare(&self, name: &str, declaration: Declaration) {
        let set = |access, (name, declaration): (String, Declaration)| async move {
            declarations::set(&access, &volume::find(&access, &name).await?, declaration).await
        };
        self.retry("declare", (name.to_owned(), declaration), set)
            .await;
    }

    pub(super) async fn declaration(&self, id: VolumeId) -> Option<Declaration> {
        let read = |access, id| async move { declarations::of(&access, id).await };
        self.retry("volume show", id, read).await
    }

    /// The first steps of an import: purges what earlier ones have left, and creates the volume to fill.
    pub(super) async fn stage(&self, name: &str) -> VolumeInfo {
        let stage = |access, name: String| async move {
            staging::discard_abandoned(&access, &name, &|_| ()).await?;
            staging::create(&access, &name, &VolumeOptions::default(), &[]).await
        };
        self.retry("volume import", name.to_owned(), stage).await
    }

    /// Refills the allowance of a command that fills a volume, until there is no spare space.
    pub(super) async fn watch(&self, allowance: Allowance, id: VolumeId) -> Shortage {
        let process = self.process.borrow().clone();
        let watch =
            move |access: Access<SimRuntime>| async move { allowance.watch(&access, id).await };
        process.run(watch).await
    }

    /// The last step of an import.
    pub(super) async fn publish(&self, staged: &VolumeInfo, name: &str) {
        let publish = |access, (staged, name): (VolumeInfo, String)| async move {
            staging::publish(&access, &staged, &name).await
        };
        let arguments = (staged.clone(), name.to_owned());
        self.retry("volume import", arguments, publish).await;
    }

    pub(super) async fn set_quota(&self, name: &str, quota: Quota) {
        let set = |access, (name, quota): (String, Quota)| async move {
            volume::set_quota(&access, &volume::find(&access, &name).await?, quota).await
        };
        self.retry("volume set", (name.to_owned(), quota), set)
            .await;
    }

    pub(super) async fn enable_sealing(&self, name: &str) {
        let set = |access, name: String| async move {
            erasure::set(&access, &name, Some(Duration::from_secs(1))).await
        };
        self.retry("volume set", name.to_owned(), set).await;
    }

    pub(super) async fn space(&self) -> SpaceStatus {
        let read = |access, ()| async move { volume::space::status(&access).await };
        self.retry("status", (), read).await
    }

    pub(super) async fn remove_volume(&self, name: &str) {
        let remove = |access, name: String| async move {
            if let Ok(found) = volume::find(&access, &name).await {
                release_crashed(&access, found.id).await?;
            }
            volume::remove(&access, &name, false).await
        };
        self.retry("volume remove", name.to_owned(), remove).await;
    }

    pub(super) async fn remove_and_bring_back(&self, name: &str) {
        self.remove_volume(name).await;
        let restore =
            |access, name: String| async move { volume::restore(&access, &name, &name).await };
        self.retry("volume restore", name.to_owned(), restore).await;
    }

    pub(super) async fn rename(&self, id: VolumeId, name: &str) {
        let rename = |access, (id, name): (VolumeId, String)| async move {
            let all = volume::list(&access).await?;
            let found = all.iter().find(|it| it.id == id).expect("it is live");
            release_crashed(&access, id).await?;
            volume::rename(&access, found, &name).await
        };
        self.retry("volume rename", (id, name.to_owned()), rename)
            .await;
    }

    /// The last steps of `volume copy` without a new name.
    pub(super) async fn replace_by_copy(&self, old: VolumeId, new: VolumeId) {
        let begin = |access, (old, new)| async move {
            release_crashed(&access, old).await?;
            succession::begin(&access, old, new).await
        };
        let original = self.retry("volume copy", (old, new), begin).await;
        let finish = |access, (original, new): (VolumeInfo, VolumeId)| async move {
            succession::finish(&access, &original, new).await
        };
        self.retry("volume copy", (original, new), finish).await;
    }

    /// Returns once the volume is no longer listed.
    pub(super) async fn purge(&self, id: VolumeId) {
        let purge = |access, id| async move {
            let all = volume::list(&access).await?;
            let Some(found) = all.iter().find(|it| it.id == id) else {
                return Ok(());
            };
            release_crashed(&access, id).await?;
            volume::remove(&access, &found.record.name, true).await?;
            Err(VolumeError::Exists(found.record.name.clone()))
        };
        self.retry("volume remove --now", id, purge).await;
    }

    pub(super) async fn snapshots(&self, volume: VolumeId) -> Vec<SnapshotInfo> {
        let list = |access, volume| async move { snapshot::list(&access, volume).await };
        self.retry("snapshot list", volume, list).await
    }

    pub(super) async fn create_snapshot(&self, volume: VolumeId, name: &str) -> VolumeEra {
        let create = |access, (volume, name): (VolumeId, String)| async move {
            match snapshot::create(&access, volume, &name).await {
                Err(SnapshotError::Exists(_)) => snapshot::find(&access, volume, &name).await,
                result => result,
            }
        };
        let arguments = (volume, name.to_owned());
        self.retry("snapshot create", arguments, create).await.id
    }

    pub(super) async fn remove_snapshot(&self, id: VolumeEra) {
        let remove = |access, id| async move { snapshot::remove(&access, id).await };
        self.retry("snapshot remove", id, remove).await;
    }

    /// Sends a query at a snapshot, as a backup does. Any replica of the place's region may respond.
    pub(super) async fn query(
        &self,
        snapshot: VolumeEra,
        at: (Space, Place),
        query: RequestBody,
    ) -> request::Answer {
        type Arguments = ((Space, Place), RequestBody);
        let send = |access: Access<SimRuntime>, ((space, place), body): Arguments| async move {
            let Some(MasterReply::Map { lines, .. }) = access.ask_master(MasterRequest::Map).await
            else {
                return Err("the master is unreachable");
            };
            let mut lines = lines.into_iter();
            let line = lines.find(|it| it.space == space && it.places.contains(place));
            let line = line.ok_or("no region has the place")?;
            for replica in &line.replicas {
                let header = Header {
                    group: line.group,
                    epoch: line.epoch,
                    session: SessionId::CLUSTER,
                    renewal: Renewal(0),
                    slot: None,
                    seen: Timestamp::default(),
                    aside: Aside::default(),
                };
                let body = body.clone();
                let request = request::Request { header, body };
                let response = access.request_once(replica.node, request, QUERY_TIMEOUT);
                if let Some((Reply::Answer(answer), _)) = response.await
                    && !matches!(answer, request::Answer::Refused(_))
                {
                    return Ok(answer);
                }
            }
            Err("no replica responds")
        };
        let body = RequestBody::AtSnapshot(snapshot, query.into());
        self.retry("backup create", (at, body), send).await
    }

    pub(super) async fn clone_volume(
        &self,
        source: &str,
        snapshot: Option<&str>,
        name: &str,
        policy: Option<Policy>,
    ) -> VolumeInfo {
        type Arguments = (String, Option<String>, String, Overrides);
        let clone = |access, (source, snapshot, name, overrides): Arguments| async move {
            let source = volume::find(&access, &source).await?;
            let origin = (&source, snapshot.as_deref());
            match clones::create_with(&access, origin, &name, &overrides, &|_| ()).await {
                Err(CloneError::Exists(_)) => Ok(volume::find(&access, &name).await?),
                Err(CloneError::Volume(error)) if is_conflicting_policy(&error) => {
                    let inherited = Overrides::default();
                    clones::create_with(&access, origin, &name, &inherited, &|_| ()).await
                }
                result => result,
            }
        };
        let overrides = Overrides {
            policy,
            ..Overrides::default()
        };
        let arguments = (
            source.into(),
            snapshot.map(Into::into),
            name.into(),
            overrides,
        );
        self.retry("volume clone", arguments, clone).await
    }

    /// Returns the volume that has replaced `old`.
    pub(super) async fn restore(&self, old: VolumeId, name: &str, snapshot: &str) -> VolumeInfo {
        let restore = |access, (old, name, snapshot): (VolumeId, String, String)| async move {
            release_crashed(&access, old).await?;
            match volume::find(&access, &name).await? {
                replaced if replaced.id != old => Ok(replaced),
                _ => clones::restore(&access, &name, &snapshot, &|_| ()).await,
            }
        };
        let arguments = (old, name.into(), snapshot.into());
        self.retry("snapshot restore", arguments, restore).await
    }

    pub(super) async fn create_token(&self, volume: &str) -> PublicKey {
        let random = self.world.random().to_le_bytes();
        let key = PublicKey(std::array::from_fn(|at| random[at % random.len()]));
        let token = NewToken {
            key,
            issuer: PublicKey([0; 32]),
            volume: volume.into(),
            read_only: false,
        };
        let create = |access, token| async move {
            security::request(&access, TokenRequest::Create(token)).await
        };
        self.retry("token create", token, create).await;
        key
    }

    pub(super) async fn revoke_token(&self, token: PublicKey) {
        let revoke = |access, token| async move { security::revoke(&access, token).await };
        self.retry("token revoke", token, revoke).await;
    }

    pub(super) async fn fsck(&self) -> Vec<Finding> {
        let audit = |access, ()| async move {
            match fsck::run(access, &|_| ()).await {
                Ok(report) if report.unsettled == 0 => Ok(report.findings),
                other => Err(other),
            }
        };
        self.retry("fsck", (), audit).await
    }
}

/// The run has unmounted the volume, so only mounts that it has crashed can keep it in use.
async fn release_crashed(access: &Access<SimRuntime>, id: VolumeId) -> Result<(), VolumeError> {
    let released = occupants::release_expired(access, id, ReleaseScope::AllHosts).await;
    released.map(drop)
}

/// Whether a policy was refused because of another volume that reads the same data.
const fn is_conflicting_policy(error: &VolumeError) -> bool {
    matches!(
        error,
        VolumeError::Policy(PolicyError::SharedDisks { .. } | PolicyError::WeakensClone { .. })
    )
}
