//! Clusters whose clients hold tokens: a token must never hinder a correct mount, and never reach beyond its rights.

mod cut_off;
mod probe;
mod shards;
mod snapshots;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_access::security as admin;
use polyfs_access::volume;
use polyfs_driver as client;
use polyfs_master::operator;
use polyfs_net::find::Finder;
use polyfs_net::links::Links;
use polyfs_net::wire::{Call, NodeIdentity, Refused, Reply};
use polyfs_net::{Runtime as _, waypoint};
use polyfs_runtime_sim::{Machine, SimRuntime, World};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, GroupId, NodeId, SessionId};
use polyfs_schema::level::Levels;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::Refusal;
use polyfs_schema::security::{NewToken, Principal, PublicKey, TokenRequest};

pub use self::cut_off::check_cut_off_follower;
use self::probe::{Contents, FILE, Probe, ask_master};
pub use self::snapshots::check_internal_snapshots;
use super::{Cluster, Fault, POLL_INTERVAL, Plan, Run, programs};
use crate::file::File;

/// Both tokens are for [`OWN`].
const WRITER: PublicKey = PublicKey([1; 32]);
const READER: PublicKey = PublicKey([2; 32]);
const OWN: &str = "default";
const OTHER: &str = "other";

/// A cluster whose machines hold the secret, and one more machine for commands.
struct Secured {
    cluster: Cluster,
    console: Machine,
    /// Kept from the cluster until their tokens exist, because it restarts every machine that is not running.
    mounts: Vec<Machine>,
}

impl Secured {
    fn begin(world: World, plan: Plan) -> Self {
        let console = world.machine("console");
        let mut cluster = Cluster::new(world, plan);
        cluster.share_secret();
        let mounts = std::mem::take(&mut cluster.machines.mounts);
        Self {
            cluster,
            console,
            mounts,
        }
    }

    /// Runs `work` in a new process that authenticates as `principal`.
    async fn run_as<T, F>(
        &self,
        principal: Principal,
        work: impl FnOnce(Access<SimRuntime>) -> F + Send + 'static,
    ) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (work, result) = (Mutex::new(Some(work)), Arc::new(Mutex::new(None)));
        let (waypoints, output) = (programs::waypoints(&self.cluster.plan), Arc::clone(&result));
        self.cluster
            .world
            .network()
            .set_principal(&self.console, principal);
        self.console.start(move |runtime| {
            let (work, output) = (work.lock().take(), Arc::clone(&output));
            let finder = Finder::waypoints(runtime.clone(), waypoints.clone());
            async move {
                let access = loop {
                    if let Ok(access) = Access::outside(runtime.clone(), finder.clone()).await {
                        break access;
                    }
                };
                let value = work.expect("the console never restarts")(access).await;
                *output.lock() = Some(value);
            }
        });
        self.cluster
            .until("a command finishes", |_| !self.console.is_running())
            .await;
        result.lock().take().expect("the command has finished")
    }

    async fn form(&self) {
        self.cluster.start_nodes().await;
        self.cluster.until_healthy("the cluster forms").await;
        self.run_as(Principal::Cluster, create_tokens).await;
    }

    /// Cuts the master's power at a random time, and starts it again.
    async fn crash_master(&self) {
        let Cluster {
            world,
            shared,
            machines,
            ..
        } = &self.cluster;
        world
            .sleep(Duration::from_millis(world.random() % 1000))
            .await;
        if let Some(master) = shared.leader(GroupId::MASTER) {
            machines.nodes[master].crash();
            shared.nodes.lock().remove(&master);
            machines.nodes[master].restart();
        }
    }
}

async fn create_tokens(access: Access<SimRuntime>) {
    for key in [WRITER, READER] {
        let token = NewToken {
            key,
            issuer: PublicKey([0; 32]),
            volume: OWN.into(),
            read_only: key == READER,
        };
        let created = admin::request(&access, TokenRequest::Create(token)).await;
        created.expect("the token is created");
    }
}

/// As [`super::scenario`], where every mount holds a token except the first, which audits the cluster at the end.
///
/// # Panics
/// As [`super::run`].
#[must_use]
pub fn scenario(seed: u64, plan: Plan) -> Run {
    World::run(seed, async move |world| {
        let secured = Secured::begin(world, plan);
        secured.form().await;
        let mut cluster = secured.cluster;
        cluster.machines.mounts = secured.mounts;
        for mount in &cluster.machines.mounts[1..] {
            cluster
                .world
                .network()
                .set_principal(mount, Principal::Token(WRITER));
        }
        let formed = cluster.start_mounts().await;
        cluster.with_operator(cluster.work()).await;
        cluster.stabilise().await;
        cluster.finish(formed).await
    })
}

/// Sends what tokens must not, and revokes one, while masters crash.
///
/// # Panics
/// When a node grants a token more than its rights, or a volume has changed.
pub fn check_isolation(seed: u64) {
    check_isolation_of(seed, false);
}

/// As [`check_isolation`], from a machine that reaches only one node directly.
///
/// # Panics
/// As [`check_isolation`].
pub fn check_relayed_isolation(seed: u64) {
    check_isolation_of(seed, true);
}

fn check_isolation_of(seed: u64, is_relayed: bool) {
    World::run(seed, async move |world| {
        let secured = Secured::begin(world.clone(), Plan::of(Fault::LeaderCrash));
        secured.form().await;
        if is_relayed {
            // The first node leads all groups at first.
            let (_, others) = secured.cluster.machines.nodes.split_last().expect("nodes");
            for node in others {
                world.network().reject_between(&secured.console, node);
            }
        }
        let before = secured.run_as(Principal::Cluster, |access| async move {
            let created = volume::create(&access, OTHER, &Default::default()).await;
            created.expect("the volume is created");
            [
                inspect(&access, OWN, true).await,
                inspect(&access, OTHER, true).await,
            ]
        });
        let before = before.await;
        let waypoint = programs::waypoints(&secured.cluster.plan).remove(0);
        secured
            .run_as(Principal::Token(WRITER), |access| {
                exceed_role(access, waypoint)
            })
            .await;

        let volumes = before.clone();
        let reading = secured.run_as(Principal::Token(READER), |access| read(access, volumes));
        let (readers, ()) = join(reading, secured.crash_master()).await;
        let volumes = before.clone();
        let writing = secured.run_as(Principal::Token(WRITER), move |access| {
            write(access, volumes, readers)
        });
        let (writers, ()) = join(writing, secured.crash_master()).await;

        let revoking = secured.run_as(Principal::Cluster, |access| async move {
            admin::revoke(&access, WRITER).await
        });
        assert_eq!(join(revoking, secured.crash_master()).await.0, Ok(()));
        let requests = [before[0].reads(), before[0].writes()].concat();
        let revoked = secured.run_as(Principal::Token(WRITER), move |access| async move {
            Probe::in_session(&access, writers)
                .expect_refusal(requests, Refusal::SessionEnded)
                .await;
            Probe::open(&access, OWN).await.is_none()
        });
        assert!(
            revoked.await,
            "token isolation: a revoked token opens a session"
        );

        let after = secured.run_as(Principal::Cluster, |access| async move {
            let findings = programs::audit(access.runtime(), access.clone()).await;
            assert!(findings.is_empty(), "{findings:?}");
            [
                inspect(&access, OWN, false).await,
                inspect(&access, OTHER, false).await,
            ]
        });
        for (before, after) in before.iter().zip(after.await) {
            assert_eq!(before.fingerprint(), after.fingerprint());
        }
    });
}

/// Verifies a volume's file through a mount, after writing it if `fill` is set.
async fn inspect(access: &Access<SimRuntime>, volume: &str, fill: bool) -> Contents {
    let (mut config, content) = (
        programs::client_config(),
        volume.repeat(20_000).into_bytes(),
    );
    config.volume = volume.into();
    let (client, root) = client::open_through(access.clone(), config)
        .await
        .expect("mount");
    let file = File::open(&client, root, FILE).await.expect("open");
    if fill {
        file.save(0, content.clone()).await.expect("fsync");
    }
    assert!(
        file.content().await == Ok(content),
        "token isolation: {volume} has changed"
    );
    file.close().await.expect("close");
    let (unmounted, wait) = futures::channel::oneshot::channel::<()>();
    client.unmount(Box::new(|| drop(unmounted)));
    let _ = wait.await;
    access.runtime().sleep(POLL_INTERVAL).await;
    let (mut probe, _) = Probe::open(access, volume).await.expect("a session");
    probe.contents(root).await
}

async fn read(access: Access<SimRuntime>, [own, other]: [Contents; 2]) -> SessionId {
    let (mut probe, _) = Probe::open(&access, OWN).await.expect("a session");
    probe
        .expect_refusal(vec![own.read(Fence(u64::MAX))], Refusal::Fenced)
        .await;
    probe.expect(own.reads(), &[Ok(())]).await;
    probe.expect(own.writes(), &[Err(FsError::ReadOnly)]).await;
    probe.expect(other.reads(), &[Err(FsError::Access)]).await;
    shards::check(&access, probe.session, own.chunk, other.chunk).await;
    probe.session
}

/// `foreign` is a live session of another token.
async fn write(
    access: Access<SimRuntime>,
    [own, other]: [Contents; 2],
    foreign: SessionId,
) -> SessionId {
    for session in [foreign, SessionId::CLUSTER] {
        let closed = ask_master(&access, MasterRequest::CloseSession { session }).await;
        assert_eq!(closed, MasterReply::SessionOver, "token isolation");
        Probe::in_session(&access, session)
            .expect_refusal(own.reads(), Refusal::SessionEnded)
            .await;
    }
    assert!(
        Probe::open(&access, OTHER).await.is_none(),
        "token isolation: it mounts another volume"
    );
    let (mut probe, _) = Probe::open(&access, OWN).await.expect("a session");
    probe
        .expect(
            [other.reads(), other.writes()].concat(),
            &[Err(FsError::Access)],
        )
        .await;
    probe
        .expect(
            own.crossings(&other),
            &[Err(FsError::Access), Err(FsError::CrossVolume)],
        )
        .await;
    probe
        .expect(own.privileged(), &[Err(FsError::NotPermitted)])
        .await;
    probe
        .expect(vec![other.missing()], &[Err(FsError::NotFound)])
        .await;
    probe.expect(own.reads(), &[Ok(())]).await;
    probe.session
}

/// A token is neither an operator nor a node.
async fn exceed_role(access: Access<SimRuntime>, waypoint: String) {
    let (runtime, cluster) = (access.runtime(), access.cluster());
    let revoke = operator::Request::Token(TokenRequest::Revoke(READER));
    let calls = [
        Call::Master(MasterRequest::Operator(revoke)),
        Call::Master(MasterRequest::Status),
        Call::ReleaseSetAside,
        Call::Stale(Box::new(polyfs_schema::stale::StaleRequest::Survey(
            "default".into(),
        ))),
    ];
    let identity = NodeIdentity {
        cluster,
        node: NodeId(9),
        store: Default::default(),
        boot: Default::default(),
    };
    for (node, address) in access.links().addresses() {
        for call in calls.clone() {
            let reply = access.call(node, call, vec![], REQUEST_DEADLINE).await;
            assert_eq!(
                reply.map(|(reply, _)| reply),
                Some(Reply::Refused(Refused::NotYours)),
                "token isolation"
            );
        }
        let links = Links::new(runtime.clone(), identity, Levels::BUILD);
        assert!(
            links.introduce(&address).await.is_err(),
            "token isolation: it connects as a node"
        );
    }
    let forget = polyfs_schema::waypoint::Request::Forget(cluster);
    assert!(
        waypoint::ask(runtime, &waypoint, forget).await.is_err(),
        "token isolation: a waypoint obeys it"
    );
}
