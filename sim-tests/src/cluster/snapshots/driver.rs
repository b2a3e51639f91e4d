//! A simulated cluster as the workload's [`SnapshotTarget`].

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use polyfs_access::security;
use polyfs_change_feed::Event;
use polyfs_client::ClientConfig;
use polyfs_collections::SortedMap;
use polyfs_driver::{self as client, ClientHandle};
use polyfs_model::snapshots::{Cluster as SnapshotTarget, Command, Mount};
use polyfs_net::Runtime as _;
use polyfs_raft::machines::master_state;
use polyfs_region::mem::MemKv;
use polyfs_runtime_sim::Machine;
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::Kv as _;
use polyfs_schema::security::{NewToken, Principal, PublicKey, TokenRequest};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::vfs::{Call, Outcome};

use super::commands;
use super::nemesis::Nemesis;
use super::process::Process;
use super::watcher::Watcher;
use crate::cluster::checkers::replicas;
use crate::cluster::{Cluster, POLL_INTERVAL, programs};
use crate::workload::ask;

pub(in crate::cluster) struct Driver<'a> {
    cluster: &'a Cluster,
    nemesis: &'a Nemesis<'a>,
    is_deferred: bool,
    uses_tokens: bool,
    watchers: Option<RefCell<SortedMap<String, Watcher>>>,
    console: Process,
    free: RefCell<Vec<&'a Machine>>,
    mounts: RefCell<SortedMap<u32, (&'a Machine, Process, ClientHandle)>>,
    last_id: Cell<u32>,
}

impl<'a> Driver<'a> {
    pub(in crate::cluster) fn start(
        cluster: &'a Cluster,
        nemesis: &'a Nemesis<'a>,
        seed: u64,
    ) -> Self {
        let guests = &cluster.machines.guests;
        let console = Process::start(cluster, &guests[0], Principal::Cluster);
        Self {
            cluster,
            nemesis,
            is_deferred: seed % 2 == 1,
            uses_tokens: seed % 4 >= 2,
            watchers: (seed % 3 != 1).then(RefCell::default),
            console,
            free: RefCell::new(guests[1..].iter().collect()),
            mounts: RefCell::default(),
            last_id: 0.into(),
        }
    }

    /// The process that runs admin commands.
    pub(in crate::cluster) fn console(&self) -> Process {
        self.console.clone()
    }

    async fn principal(&self, id: u32, volume: &str, read_only: bool) -> Principal {
        if !self.uses_tokens {
            return Principal::Cluster;
        }
        let key = PublicKey(std::array::from_fn(|at| id.to_le_bytes()[at % 4]));
        let token = NewToken {
            key,
            issuer: PublicKey([0; 32]),
            volume: volume.into(),
            read_only,
        };
        let created = self.console.clone().run(|access| async move {
            while security::request(&access, TokenRequest::Create(token.clone()))
                .await
                .is_err()
            {
                access.runtime().sleep(POLL_INTERVAL).await;
            }
        });
        created.await;
        Principal::Token(key)
    }

    /// The records of a group's leader.
    fn records(&self, group: GroupId) -> Option<MemKv> {
        let leader = self.cluster.shared.leader(group)?;
        let replica = self.cluster.shared.nodes.lock()[&leader].replica(group)?;
        let mut copy = MemKv::default();
        for (key, value) in replica
            .state()
            .read(|state| state.scan(&[0], &[u8::MAX], usize::MAX))
            .ok()?
        {
            copy.put(&key, &value).ok()?;
        }
        Some(copy)
    }
}

impl SnapshotTarget for Driver<'_> {
    fn sleep(&self, span: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.cluster.world.sleep(span))
    }

    fn settle(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.nemesis.until_idle())
    }

    fn administer<'a>(&'a self, volume: &'a str, command: Command) -> LocalBoxFuture<'a, ()> {
        self.cluster.note(format!("{command:?} of volume {volume}"));
        if let (Some(watchers), Command::Purge) = (&self.watchers, &command) {
            watchers.borrow_mut().remove(volume);
        }
        if let Command::Remove(_) | Command::Purge = command {
            replicas::compare_old_pages(&self.cluster.shared);
        }
        self.nemesis.aim_at(&command);
        let (volume, is_deferred) = (volume.to_owned(), self.is_deferred);
        Box::pin(
            self.console
                .clone()
                .run(move |access| commands::execute(access, volume, command, is_deferred)),
        )
    }

    fn mount<'a>(
        &'a self,
        volume: &'a str,
        snapshot: Option<&'a str>,
    ) -> LocalBoxFuture<'a, Mount> {
        let (id, machine) = (self.last_id.get() + 1, self.free.borrow_mut().remove(0));
        self.last_id.set(id);
        let (config, snapshot) = (
            ClientConfig {
                volume: volume.into(),
                ..programs::client_config()
            },
            snapshot.map(str::to_owned),
        );
        Box::pin(async move {
            let process = Process::start(
                self.cluster,
                machine,
                self.principal(id, volume, snapshot.is_some()).await,
            );
            let opened = process.clone().run(|access| async move {
                match snapshot {
                    Some(name) => client::open_snapshot(access, config, &name).await,
                    None => client::open_through(access, config).await,
                }
            });
            let (client, root) = opened.await.expect("the mount succeeds");
            self.mounts
                .borrow_mut()
                .insert(id, (machine, process, client));
            Mount { id, root }
        })
    }

    fn call(&self, mount: Mount, call: Call) -> LocalBoxFuture<'_, Outcome> {
        let (_, process, client) = self.mounts.borrow()[&mount.id].clone();
        Box::pin(process.run(|_| async move { ask(&client, call).await }))
    }

    fn unmount(&self, mount: Mount) -> LocalBoxFuture<'_, ()> {
        let (_, process, client) = self.mounts.borrow()[&mount.id].clone();
        Box::pin(async move {
            let (done, unmounted) = oneshot::channel::<()>();
            process
                .run(|_| async move { client.unmount(Box::new(|| drop(done))) })
                .await;
            let _ = unmounted.await;
            self.crash(mount);
        })
    }

    fn crash(&self, mount: Mount) {
        let (machine, _process, _client) = self
            .mounts
            .borrow_mut()
            .remove(&mount.id)
            .expect("the mount is running");
        machine.crash();
        self.free.borrow_mut().push(machine);
    }

    fn changes<'a>(&'a self, volume: &'a str) -> LocalBoxFuture<'a, Option<Vec<Event>>> {
        Box::pin(async move {
            let (watchers, name) = (self.watchers.as_ref()?, volume.to_owned());
            if !watchers.borrow().contains_key(volume) {
                let watcher = self
                    .console
                    .clone()
                    .run(|access| Watcher::start(access, name))
                    .await;
                watchers.borrow_mut().insert(volume.into(), watcher);
            }
            Some(watchers.borrow()[volume].take())
        })
    }

    fn inspect(&self) -> Option<(Vec<VolumeEra>, Vec<MemKv>)> {
        let master = master_state(&self.records(GroupId::MASTER)?).ok()?;
        let regions = self
            .cluster
            .shared
            .groups()
            .into_iter()
            .filter(|it| *it != GroupId::MASTER);
        Some((
            master.snapshots.snapshots().map(|it| it.id).collect(),
            regions.map(|it| self.records(it)).collect::<Option<_>>()?,
        ))
    }
}
