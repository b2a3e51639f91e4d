//! The master's tasks in a toy cluster. Under faults they sometimes start over, as after a failover.

use std::time::Duration;

use futures::future::{join, select_all};
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::snapshot::{Cleanup, Cut, CutAction};
use polyfs_master::state::MasterState;
use polyfs_master::volume::{CopyRequest, Sweep, TreeCopy};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::{Place, Places, Salt};
use polyfs_schema::request::{Answer, MetaOp, MetaReply, RequestBody, Space};
use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry, SnapshotError};
use polyfs_schema::volume::{
    CloneEntry, NewClone, Quota, VolumeChange, VolumeEntry, VolumeOp, VolumeOptions, VolumeSettings,
};
use rand::{Rng as _, RngExt as _};

use super::driver::Driver;
use super::state::{REQUEST_TIMEOUT, SnapshotEvent, Snapshots, send};
use crate::snapshots::{Cluster as _, Command};
use crate::toy::events::Event;
use crate::toy::trace::Party;
use crate::toy::world::World;

const POLL: Duration = Duration::from_millis(50);

fn master<T>(driver: &Driver<'_>, visit: impl FnOnce(&mut MasterState) -> T) -> T {
    driver.with(|world| visit(&mut Snapshots::of(world).master))
}

async fn until(driver: &Driver<'_>, is_done: impl Fn(&mut MasterState) -> bool) {
    while !master(driver, &is_done) {
        driver.sleep(POLL).await;
    }
}

fn fails_over(driver: &Driver<'_>, one_in: u32) -> bool {
    driver.with(|world| world.config.fault_every.is_some() && world.random.random_ratio(1, one_in))
}

pub(super) async fn execute(driver: &Driver<'_>, name: &str, command: Command) {
    let nonce = driver.with(|world| world.random.next_u64());
    let tree = || master(driver, |state| state.volumes[name].clone());
    let find = |snapshot: &str| {
        master(driver, |state| {
            state
                .snapshots
                .table(state.volumes[name].id)
                .named(snapshot)
                .expect("the snapshot exists")
                .id
        })
    };
    let quota = Quota::default();
    match command {
        Command::Create => {
            let root = VolumeOptions::default().root(Salt(nonce));
            let id = add(
                driver,
                Entry::Volume(VolumeEntry::Create {
                    name: name.into(),
                    quota,
                    root,
                }),
            );
            run(driver, Sweep::create(id, root)).await;
            change(driver, id, VolumeChange::Activate).await;
        }
        Command::Snapshot(name) => {
            let new = NewSnapshot {
                volume: tree().id,
                name,
                nonce,
                is_temporary: false,
            };
            while !attempt(driver, &new).await {}
        }
        Command::Remove(snapshot) => {
            let id = find(&snapshot);
            until(driver, |state| {
                state.apply(Entry::Snapshot(SnapshotEntry::Remove(id))) == Reply::Snapshot(Ok(()))
            })
            .await;
            until(driver, |state| {
                nonce.is_multiple_of(3) || state.snapshots.table(id.volume).is_swept()
            })
            .await;
        }
        Command::Clone { snapshot, new } => {
            let origin = find(&snapshot);
            let new = NewClone {
                name: new,
                origin,
                replaces: None,
                quota,
                settings: VolumeSettings::default(),
                nonce: Salt(nonce),
            };
            let id = add(driver, Entry::Clone(CloneEntry::Create(new)));
            let copier = || copy(driver, TreeCopy::new(origin, tree().root, id), id);
            match fails_over(driver, 2) {
                // The former master is still at work.
                true => _ = join(copier(), copier()).await,
                false => copier().await,
            }
        }
        Command::Purge => {
            let id = tree().id;
            change(driver, id, VolumeChange::Purge).await;
            until(driver, |state| {
                state.snapshots.table(id).is_swept()
                    && state.sessions.values().all(|it| it.volume != id)
            })
            .await;
            run(driver, Sweep::purge(&[id].into())).await;
            change(driver, id, VolumeChange::Forget).await;
        }
    }
}

fn add(driver: &Driver<'_>, entry: Entry) -> VolumeId {
    match master(driver, |state| state.apply(entry)) {
        Reply::VolumeChanged(Ok((id, _))) => id,
        refusal => panic!("cannot add a volume: {refusal:?}"),
    }
}

/// Waits while the volume is mounted.
async fn change(driver: &Driver<'_>, id: VolumeId, change: VolumeChange) {
    until(driver, |state| {
        let revision = state.catalog.get(id).expect("the volume exists").revision;
        let entry = VolumeEntry::Change {
            id,
            revision,
            change: change.clone(),
        };
        matches!(
            state.apply(Entry::Volume(entry)),
            Reply::VolumeChanged(Ok(_))
        )
    })
    .await;
}

/// One master's work on a snapshot. Returns whether that exists now.
async fn attempt(driver: &Driver<'_>, new: &NewSnapshot) -> bool {
    let mut cut =
        driver.with(|world| Cut::new(vec![new.clone()], world.random.next_u64(), world.now().mono));
    while !fails_over(driver, 60) {
        if let Some(result) = driver.with(|world| step(world, &mut cut)) {
            assert!(
                result.is_ok() || fails_over(driver, 1),
                "a snapshot failed without a fault: {result:?}"
            );
            return result.is_ok();
        }
        driver
            .within(POLL, |state| state.acks.first().map(|_| ()))
            .await;
    }
    false
}

fn step(world: &mut World, cut: &mut Cut) -> Option<Result<(), SnapshotError>> {
    let (now, state) = (world.now().mono, Snapshots::of(world));
    for (session, notice, ok) in state.acks.drain(..) {
        cut.ack(session, notice, ok);
    }
    let writable = state
        .master
        .sessions
        .iter()
        .filter(|(_, it)| it.volume == cut.request()[0].volume && !it.read_only);
    let writers = writable
        .map(|(id, it)| (*id, it.volume))
        .filter(|(id, _)| !state.closed.contains(id))
        .collect();
    for action in cut.step(now, &state.master.snapshots, &writers) {
        let (to, event) = match action {
            CutAction::Done(result) => return Some(result.map(drop).map_err(|it| it.error)),
            CutAction::Propose(entry) => (Party::Master, SnapshotEvent::Entry(entry)),
            CutAction::Notify(session, notice) => match world.master.client_of(session) {
                Some(client) => (
                    Party::Mount(client),
                    SnapshotEvent::Notice(client, session, notice),
                ),
                None => continue,
            },
        };
        if !world.is_lost(Party::Master, Some(to), &event) {
            // Some mounts make several changes before a notice reaches them.
            let lag = world.delay() * [0, 0, 20][world.random.random_range(0..3)];
            let delay = world.request_delay(Party::Master, to, &event);
            world.schedule.after(delay + lag, Event::Snapshot(event));
        }
    }
    None
}

async fn copy(driver: &Driver<'_>, mut copy: TreeCopy, clone: VolumeId) {
    let mut in_flight = Vec::new();
    loop {
        while let Some(CopyRequest { id, place, body }) = copy.poll_request() {
            in_flight.push(Box::pin(async move {
                (id, ask(driver, Space::Meta, place, body).await)
            }));
        }
        if in_flight.is_empty() {
            break;
        }
        let ((id, response), _, rest) = select_all(in_flight).await;
        in_flight = rest;
        if let Some((Err(error), _)) = response {
            let is_late = master(driver, |state| state.catalog.clones()[&clone].is_copied);
            assert!(
                is_late || error == FsError::ReadOnly,
                "a clone's copy failed: {error:?}"
            );
        }
        copy.on_reply(id, response);
    }
    let mut closed = master(driver, |state| {
        state.catalog.closed_imports(state.header.last_volume)
    });
    closed.open.remove(&clone);
    run(driver, Sweep::close_imports(closed)).await;
    add(
        driver,
        Entry::Clone(CloneEntry::Copied(clone, copy.into_borrowed())),
    );
}

/// Sweeps after removals and aborted attempts. It never returns.
pub(super) async fn clean_up<T>(driver: &Driver<'_>) -> T {
    let mut timers = Cleanup::default();
    loop {
        driver.sleep(POLL * 4).await;
        let now = driver.with(|world| world.now().mono);
        let Some(mut sweep) = master(driver, |state| timers.next_sweep(now, &state.snapshots))
        else {
            continue;
        };
        while let Some((space, op)) = sweep.operation()
            && !fails_over(driver, 60)
        {
            let (reply, held) = operate(driver, space, op).await;
            sweep.advance(&reply, held);
        }
        for entry in sweep
            .entries()
            .into_iter()
            .filter(|_| sweep.operation().is_none())
        {
            master(driver, |state| state.apply(Entry::Snapshot(entry)));
        }
    }
}

async fn run(driver: &Driver<'_>, mut sweep: Sweep) {
    while let Some(op) = sweep.operation() {
        let (reply, held) = operate(driver, Space::Meta, op).await;
        sweep.advance(&reply, held);
    }
}

/// Repeats an operation until it succeeds.
async fn operate(driver: &Driver<'_>, space: Space, op: VolumeOp) -> (MetaReply, Places) {
    loop {
        if let Some((Ok(reply), held)) = ask(
            driver,
            space,
            op.place,
            RequestBody::MetaOp(MetaOp::Volume(op.clone())),
        )
        .await
        {
            return (reply, held);
        }
    }
}

async fn ask(
    driver: &Driver<'_>,
    space: Space,
    place: Place,
    body: RequestBody,
) -> Option<(Result<MetaReply, FsError>, Places)> {
    let (id, held) = driver.with(|world| send(world, space, place, body));
    if let Answer::Meta(result) = driver
        .within(REQUEST_TIMEOUT, |state| state.answers.remove(&id))
        .await?
    {
        return Some((result, held));
    }
    driver.sleep(POLL).await;
    None
}
