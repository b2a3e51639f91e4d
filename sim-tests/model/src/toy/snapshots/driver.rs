//! A toy cluster as the workload's [`Cluster`]. Its futures use no wakers: they are all polled whenever there is news.

use std::cell::RefCell;
use std::task::Poll;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use polyfs_client::port::{CallId, Input};
use polyfs_region::mem::MemKv;
use polyfs_schema::error::FsError;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::vfs::{Call, Outcome};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::admin;
use super::state::{Guest, SnapshotEvent, Snapshots};
use crate::history::ClientId;
use crate::snapshots::{Cluster, Command, Mount};
use crate::toy::events::Event;
use crate::toy::world::{World, nanos};

pub(super) struct Driver<'a>(RefCell<&'a mut World>);

impl<'a> Driver<'a> {
    pub(super) const fn new(world: &'a mut World) -> Self {
        Self(RefCell::new(world))
    }

    pub(super) fn with<T>(&self, visit: impl FnOnce(&mut World) -> T) -> T {
        visit(&mut self.0.borrow_mut())
    }

    /// Waits for a value, or until `gives_up`.
    async fn wait<T>(
        &self,
        gives_up: impl Fn(&World) -> bool,
        find: impl Fn(&mut Snapshots) -> Option<T>,
    ) -> Option<T> {
        let poll = |world: &mut World| match find(Snapshots::of(world)) {
            None if !gives_up(world) => Poll::Pending,
            found => Poll::Ready(found),
        };
        std::future::poll_fn(|_| self.with(poll)).await
    }

    pub(super) async fn within<T>(
        &self,
        span: Duration,
        find: impl Fn(&mut Snapshots) -> Option<T>,
    ) -> Option<T> {
        let end = self.with(|world| {
            world
                .schedule
                .after(span, Event::Snapshot(SnapshotEvent::Wake));
            world.schedule.now() + nanos(span)
        });
        self.wait(|world| world.schedule.now() >= end, find).await
    }

    /// Waits for a value from a mount, unless that dies.
    async fn receive<T>(
        &self,
        client: ClientId,
        find: impl Fn(&mut Guest) -> Option<T>,
    ) -> Option<T> {
        self.wait(
            |world| world.dead.contains(&client),
            |state| find(state.guests.get_mut(&client)?),
        )
        .await
    }

    /// Gives a mount an input once it is not paused.
    async fn give(&self, client: ClientId, input: Input) {
        self.wait(
            |world| world.paused.get(&client) <= Some(&world.schedule.now()),
            |_| None::<()>,
        )
        .await;
        self.with(|world| {
            if !world.dead.contains(&client) {
                let settings = VolumeSettings::default().with(Setting::DeferredMetadata, world.deferral.is_some());
                world.clients.get_mut(&client).expect("a known client").client.set_volume_settings(settings);
                let upgrades = matches!(input, Input::Call { id, .. } if id.0.is_multiple_of(world.upgrade_every));
                world.give_client(client, input);
                if upgrades {
                    world.begin_upgrade(client);
                }
            }
        });
    }
}

impl Cluster for Driver<'_> {
    fn sleep(&self, span: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move { self.within(span, |_| None).await.unwrap_or(()) })
    }

    fn administer<'a>(&'a self, volume: &'a str, command: Command) -> LocalBoxFuture<'a, ()> {
        Box::pin(admin::execute(self, volume, command))
    }

    fn mount<'a>(
        &'a self,
        volume: &'a str,
        snapshot: Option<&'a str>,
    ) -> LocalBoxFuture<'a, Mount> {
        Box::pin(async move {
            loop {
                let client = self.with(|world| {
                    let client =
                        ClientId(world.clients.keys().next_back().map_or(0, |last| last.0) + 1);
                    Snapshots::of(world).guests.insert(client, Guest::default());
                    world.mount_tree(client, volume, snapshot);
                    client
                });
                if let Some(root) = self.receive(client, |guest| guest.root).await {
                    return Mount { id: client.0, root };
                }
            }
        })
    }

    fn call(&self, mount: Mount, call: Call) -> LocalBoxFuture<'_, Outcome> {
        let (client, id) = (
            ClientId(mount.id),
            CallId(self.with(|world| Snapshots::of(world).next_id())),
        );
        Box::pin(async move {
            self.give(client, Input::Call { id, call }).await;
            self.receive(client, |guest| guest.outcomes.remove(&id))
                .await
                .unwrap_or(Err(FsError::Io))
        })
    }

    fn unmount(&self, mount: Mount) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.give(ClientId(mount.id), Input::Unmount).await;
            self.receive(ClientId(mount.id), |_| None::<()>).await;
        })
    }

    fn crash(&self, mount: Mount) {
        self.with(|world| world.dead.insert(ClientId(mount.id)));
    }

    fn inspect(&self) -> Option<(Vec<VolumeEra>, Vec<MemKv>)> {
        self.with(|world| {
            let snapshots = Snapshots::of(world)
                .master
                .snapshots
                .snapshots()
                .map(|it| it.id)
                .collect();
            let newest = world
                .groups
                .values()
                .filter_map(|group| group.replicas.values().max_by_key(|it| it.applied));
            Some((snapshots, newest.map(|it| it.state.clone()).collect()))
        })
    }
}
