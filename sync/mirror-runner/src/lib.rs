//! The mirror runner: connects a volume and a target to the engine, and follows the volume's changes (docs/guides/mirrors.md).

mod backlog;
mod config;
mod connection;
mod follower;
mod forget;
mod lock;
mod progress;
mod reader;
mod rounds;
mod runner;
mod schedule;
mod session;
mod state;
pub mod summary;
mod takeover;
mod volume_tree;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use polyfs_access::volume;
use polyfs_cli_support::output::{self, usage};
use polyfs_cli_support::{container, paths};
use polyfs_connect::cluster;
use polyfs_connect::executor;
use polyfs_host::mount_table::MountTable;
use polyfs_master::mirrors::{MirrorKey, MirrorMode};
use polyfs_mirror::memory::Memory;
use polyfs_mirror::undelete::{self, Undeleted};
use polyfs_mirror::{
    Attributes, Base, CONTROL_DIR, Engine, Journal, Options, Remote, Scope, TreePath,
};
use polyfs_remotes::{Settings, Target};
use polyfs_schema::volume::{VolumeError, VolumeOptions};

pub use self::config::MirrorConfig;
use self::config::key;
pub use self::connection::Connection;
use self::lock::MirrorLock;
pub use self::progress::Progress;
use self::rounds::Rounds;
use self::runner::Runner;
use self::state::State;

/// Runs `polyfs mirror`.
#[inline(never)]
pub fn run(options: &MirrorConfig) -> anyhow::Result<ExitCode> {
    if options.forget {
        return forget::forget(options).map(|()| ExitCode::SUCCESS);
    }
    let target = Target::parse(&options.target).map_err(|error| usage(output::explain(&error)))?;
    check_not_briefcase(&target)?;
    if let Some(directory) = target.directory().filter(|_| !options.restore) {
        container::require_persistent(directory)?;
    }
    let mut remote = target.open(&Settings::from_env())?;
    if let Some(within) = options.undelete {
        let view = Undeleted::open(remote, within);
        remote = Arc::new(view.with_context(|| format!("cannot read the trash of {target}"))?);
    }
    if options.two_way && !remote.capabilities().two_way {
        return Err(usage(polyfs_mirror::Error::OneWayOnly.to_string()));
    }
    let key = key(options, &target);
    let engine = |volume: Arc<dyn Remote>, base, journal: Box<dyn Journal>, settings| {
        let (left, right) = match options.restore {
            true => (Arc::clone(&remote), volume),
            false => (volume, Arc::clone(&remote)),
        };
        Engine::new(left, right, base, journal, settings)
    };
    if options.restore {
        let root =
            check_source(&*remote).with_context(|| format!("cannot restore from {target}"))?;
        if options.undelete.is_none() {
            mention_trash(&*remote);
        }
        if !executor::block_on(ensure_volume(options, root))? {
            let settings = engine_options(options, &key, &[]);
            let engine = engine(
                Arc::new(Memory::new()),
                Base::default(),
                Box::new(()),
                settings,
            )?;
            return preview(options, engine, Progress::new(labels(options), true));
        }
    }
    let writable = (options.two_way || options.restore) && !options.dry_run;
    let connection = Connection::open(options.cluster.clone(), &options.volume, writable)?;
    if !options.dry_run {
        connection.tree().use_snapshots();
    }
    let state = State::locate(options, &connection.history(), &target)?;
    check_paths(options, &connection, &target, state.path())?;
    if !options.reset {
        state.check_volume(connection.volume(), &options.volume)?;
    }
    let settings = Options {
        volume: (!options.restore).then(|| connection.named_volume()),
        take_over: takeover::is_allowed(options, &connection, (&target, &*remote), &state)?,
        ..engine_options(options, &key, &state.volume_names())
    };
    if options.dry_run {
        let base = if options.reset {
            Base::default()
        } else {
            state.base()?
        };
        let engine = engine(connection.remote(), base, Box::new(()), settings)?;
        return preview(options, engine, connection.progress(labels(options), true));
    }
    let local = state.lock()?;
    let lock = MirrorLock::acquire(
        &connection,
        key.clone(),
        mode(options),
        local.id(),
        Arc::clone(&remote),
    )?;
    if options.reset {
        state.clear()?;
    }
    state.set_volume(connection.volume())?;
    state.add_volume_name(&options.volume)?;
    let (journal, base) = state.open_journal()?;
    let mut engine = engine(connection.remote(), base, Box::new(journal), settings)?;
    engine.set_second_clock(connection.master_clock(key.clone()));
    let mut rounds = Rounds::new(&connection, &lock, engine, labels(options));
    let failed = || format!("cannot synchronise volume {} with {target}", options.volume);
    if !options.once && !options.restore {
        Runner::start(options, &target, &state, rounds)?
            .run()
            .with_context(failed)?;
        return Ok(ExitCode::SUCCESS);
    }
    let report = rounds.run_once(mode(options)).with_context(failed)?;
    if options.restore && report.is_complete() {
        state.clear()?;
        connection.tree().prune(&TreePath::new(CONTROL_DIR)?);
    }
    summary::print(&report, labels(options), false, options.json)
}

fn preview(
    options: &MirrorConfig,
    mut engine: Engine,
    progress: Progress,
) -> anyhow::Result<ExitCode> {
    let progress = progress.listing_changes(!options.json);
    let report = engine
        .round(Scope::Full, &progress)
        .map_err(rounds::explain)?;
    drop(progress);
    summary::print(&report, labels(options), true, options.json)
}

const fn mode(options: &MirrorConfig) -> MirrorMode {
    match (options.restore, options.two_way) {
        (true, _) => MirrorMode::Restore,
        (false, true) => MirrorMode::TwoWay,
        (false, false) => MirrorMode::OneWay,
    }
}

const fn labels(options: &MirrorConfig) -> [&'static str; 2] {
    if options.restore {
        ["target", "volume"]
    } else {
        ["volume", "target"]
    }
}

/// After a rename of the volume, the mirror keeps its name and so its trash.
fn engine_options(options: &MirrorConfig, key: &MirrorKey, volume_names: &[String]) -> Options {
    // The host or URL scheme tells users where a conflict copy came from.
    let origin = key.target.split([':', '.']).next().unwrap_or_default();
    let unique = state::digest(&[volume_names.first().unwrap_or(&key.volume), &key.target]) >> 104;
    Options {
        two_way: options.two_way,
        restore: options.restore,
        dry_run: options.dry_run,
        allow_mass_delete: options.allow_mass_delete,
        ..Options::new(&format!("{origin:.24}-{unique:06x}"))
    }
}

/// The attributes of a restore's source. A mistyped or unmounted one must not yield an empty volume and exit code 0.
fn check_source(source: &dyn Remote) -> anyhow::Result<Attributes> {
    let root = TreePath::root();
    let found = source
        .begin()
        .and_then(|()| Ok((source.list(&root)?, polyfs_mirror::root_attributes(source)?)));
    source.end();
    let (children, attributes) = found?;
    ensure!(
        !children.is_empty(),
        "it is empty; check the path, and that it is mounted"
    );
    Ok(attributes)
}

/// A running mirror trashes the first files of an `rm -rf` before it withholds the rest.
fn mention_trash(source: &dyn Remote) {
    let found = source.begin().and_then(|()| undelete::deletions(source));
    source.end();
    match found.as_deref() {
        Ok([]) => {}
        Ok([(age, _), ..]) => output::notice(&format!(
            "note: the target's trash has deleted files, which are not restored; add --undelete {}h for the latest, or a longer time for more",
            age.as_secs() / 3600 + 2
        )),
        Err(error) => output::notice(&format!(
            "note: cannot check the target's trash for deleted files: {error}"
        )),
    }
}

/// Creates the volume of a restore, except in a dry run. Returns whether it exists.
async fn ensure_volume(options: &MirrorConfig, root: Attributes) -> anyhow::Result<bool> {
    let (uid, gid) = root.owner.unzip();
    let wanted = VolumeOptions {
        uid,
        gid,
        mode: volume_tree::mode(root),
        ..VolumeOptions::default()
    };
    let access = cluster::reach(options.cluster.clone()).await?;
    match volume::find(&access, &options.volume).await {
        Err(VolumeError::NotFound(_)) if options.dry_run => return Ok(false),
        Err(VolumeError::NotFound(_)) => volume::create(&access, &options.volume, &wanted).await?,
        found => found?,
    };
    Ok(true)
}

/// The mirror of a volume that itself holds a briefcase has a control directory.
fn check_not_briefcase(target: &Target) -> anyhow::Result<()> {
    let is_briefcase =
        |it: &Path| polyfs_briefcase::is_briefcase(it) && !it.join(CONTROL_DIR).exists();
    if target.directory().is_some_and(is_briefcase) {
        return Err(usage(format!(
            "{target} is an encrypted briefcase; see `polyfs briefcase sync --help`"
        )));
    }
    Ok(())
}

/// Refuses arrangements in which the mirror would copy its own output forever.
fn check_paths(
    options: &MirrorConfig,
    connection: &Connection,
    target: &Target,
    state: &Path,
) -> anyhow::Result<()> {
    let directory = target.directory().map(paths::real);
    if directory
        .as_ref()
        .is_some_and(|it| connection.is_mounted_around(it))
    {
        return Err(usage(format!(
            "{target} is inside volume {} itself; choose a target on other storage",
            options.volume
        )));
    }
    let mounts = MountTable::read().unwrap_or_default().into_entries();
    for point in mounts.into_iter().map(|it| it.point) {
        if (options.two_way || options.restore)
            && directory.as_ref().is_some_and(|it| point.starts_with(it))
            && connection.is_mounted_around(&point)
        {
            return Err(usage(format!(
                "{target} contains volume {} itself, at {}; choose another target",
                options.volume,
                point.display()
            )));
        }
    }
    let state = paths::real(state);
    if connection.is_mounted_around(&state)
        || directory.is_some_and(|it| options.two_way && state.starts_with(it))
    {
        return Err(usage(format!(
            "the mirror's state in {} would itself be mirrored; move it with --state-dir DIR",
            state.display()
        )));
    }
    Ok(())
}
