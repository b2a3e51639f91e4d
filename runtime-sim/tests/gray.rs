//! Disks, processors and links that half work.
#![allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime as _;
use polyfs_net::runtime::{
    Frame, FrameReceiver as _, FrameSender as _, Lane, Listener as _, Net as _, Runtime as _,
};
use polyfs_runtime_sim::{
    DiskOperation, Machine, SimAsync, SimDisk, SimReceiver, SimRuntime, SimSender, World,
};
use polyfs_store::disk::{Dir as _, Disk as _, OpenMode};

const SECOND: Duration = Duration::from_secs(1);

fn create(runtime: &SimRuntime, name: &str) -> Arc<SimDisk> {
    let (create, direct) = (true, false);
    Arc::new(
        runtime
            .dir()
            .open(name, OpenMode { create, direct })
            .unwrap(),
    )
}

fn save(runtime: &SimRuntime, file: &Arc<SimDisk>, times: usize) -> impl Future<Output = bool> {
    let file = Arc::clone(file);
    runtime.blocking(Lane::Read, move || {
        (0..times).all(|_| file.write_synced(0, b"x").is_ok())
    })
}

#[test]
fn work_waits_for_each_of_its_slow_syncs() {
    World::run(1, async |world| {
        let machine = world.machine("one");
        let runtime = machine.attach();
        let log = create(&runtime, "log-0000");
        machine.disk().set_latency(DiskOperation::Sync, 2 * SECOND);
        for syncs in [0, 1, 3] {
            let began = world.now();
            assert!(save(&runtime, &log, syncs).await);
            assert_eq!((world.now() - began).as_secs(), 2 * syncs as u64);
        }
    });
}

#[test]
fn a_data_disk_hangs_beside_a_working_log_until_it_recovers() {
    World::run(1, async |world| {
        let machine = world.machine("one");
        let runtime = machine.attach();
        let [log, data] = ["log-0000", "data-0000"].map(|name| create(&runtime, name));
        let operations = [DiskOperation::DataRead, DiskOperation::DataWrite];
        for operation in operations {
            machine.disk().set_latency(operation, Duration::MAX);
        }
        assert!(!data.is_at_hand(0, 1) && log.is_at_hand(0, 1));
        let mut write = Box::pin(save(&runtime, &data, 1));
        let responses = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&responses);
        let read = runtime.blocking(Lane::Read, move || count.store(1, Relaxed));
        assert!(SimAsync::timeout(60 * SECOND, &mut write).await.is_err());
        assert!(save(&runtime, &log, 1).await);
        assert_eq!(responses.load(Relaxed), 0);
        for operation in operations {
            machine.disk().set_latency(operation, Duration::ZERO);
        }
        assert_eq!(SimAsync::timeout(SECOND, write).await, Ok(true));
        assert_eq!(SimAsync::timeout(SECOND, read).await, Ok(()));
    });
}

#[test]
fn a_quota_slows_only_its_machine() {
    World::run(1, async |world| {
        let [starved, healthy] = ["starved", "healthy"].map(|name| {
            let (machine, polls) = (world.machine(name), Arc::new(AtomicU64::new(0)));
            let count = Arc::clone(&polls);
            machine.start(move |runtime| {
                for _ in 0..10 {
                    let (clock, count) = (runtime.clone(), Arc::clone(&count));
                    runtime.spawn(async move {
                        loop {
                            clock.sleep(SECOND / 500).await;
                            count.fetch_add(1, Relaxed);
                        }
                    });
                }
                std::future::pending()
            });
            (machine, polls)
        });
        for (quota, expected) in [(Some(1), 400..600), (None, 4_000..5_001)] {
            starved.0.set_processor_quota(quota);
            world.sleep(SECOND).await;
            let polls = [&starved, &healthy].map(|it| it.1.swap(0, Relaxed));
            assert!(
                expected.contains(&polls[0]) && polls[1] > 4_000,
                "{polls:?}"
            );
        }
    });
}

type Connection = (SimSender, SimReceiver);

async fn connect(world: &World) -> ([Machine; 2], [Connection; 2]) {
    let machines = ["a", "b"].map(|name| world.machine(name));
    let [a, b] = machines.each_ref().map(Machine::attach);
    let mut listener = b.net().listen("0.0.0.0:7000").await.unwrap();
    let dialled = a.net().dial("b:7000").await.unwrap();
    let (sender, receiver, _) = listener.accept().await.unwrap();
    (machines, [dialled, (sender, receiver)])
}

/// The time until a frame of this size arrives, or until the connection breaks.
async fn deliver(
    world: &World,
    (from, to): (&mut Connection, &mut Connection),
    bytes: usize,
) -> Result<Duration, Duration> {
    let frame = Frame {
        header: Bytes::from_static(b"header"),
        payload: vec![vec![0; bytes].into()],
    };
    let began = world.now();
    from.0.send(vec![frame]).await.unwrap();
    let result = to.1.receive().await;
    let took = world.now() - began;
    result.map(|_| took).map_err(|_| took)
}

#[test]
fn losses_delay_one_direction_with_backoff() {
    World::run(1, async |world| {
        let ([a, b], [mut one, mut other]) = connect(&world).await;
        world.network().set_loss(&a, &b, 15);
        let mut by_timeouts = [0; 32];
        for _ in 0..1_000 {
            let took = deliver(&world, (&mut one, &mut other), 100).await.unwrap();
            by_timeouts[usize::try_from(took.as_millis() / 200).unwrap()] += 1;
            let back = deliver(&world, (&mut other, &mut one), 100).await.unwrap();
            assert!(back < SECOND / 100);
        }
        let [_, 100..160, 0, 10..35, 0, ..] = by_timeouts else {
            panic!("{by_timeouts:?}");
        };
        world.network().set_loss(&a, &b, 100);
        let broken = deliver(&world, (&mut one, &mut other), 100).await;
        assert_eq!(broken.unwrap_err().as_secs(), 6);
    });
}

#[test]
fn a_dropped_large_frame_blocks_its_connection_until_the_limit_ends_or_it_breaks() {
    World::run(1, async |world| {
        let ([a, b], [mut one, mut other]) = connect(&world).await;
        world.network().set_frame_limit(&a, &b, Some(1_400));
        assert!(deliver(&world, (&mut one, &mut other), 100).await.is_ok());
        let large = deliver(&world, (&mut one, &mut other), 4_096);
        assert!(SimAsync::timeout(SECOND, large).await.is_err());
        assert!(deliver(&world, (&mut other, &mut one), 4_096).await.is_ok());
        world.network().set_frame_limit(&a, &b, None);
        assert!(other.1.receive().await.is_ok());
        world.sleep(10 * SECOND).await;
        world.network().set_frame_limit(&a, &b, Some(1_400));
        let broken = deliver(&world, (&mut one, &mut other), 4_096).await;
        assert_eq!(broken.unwrap_err().as_secs(), 6);
        assert!(one.1.receive().await.is_err());
    });
}
