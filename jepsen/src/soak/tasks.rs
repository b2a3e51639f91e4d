//! The tasks of a soak. Each uses a feature, checks its result, and removes what it has made.

use std::fs::{DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use polyfs_processes::cluster::Host;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as processes, Echo};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::activity::Activity;
use super::pools;
use super::site::{
    COLD_FILE_BLOCKS, COLD_FILES, CRASHING_WRITER, IDLE_MOUNT, REPLICATED, REPLICATED_WRITER,
    VOLUMES, cold_writer, none,
};
use crate::client::Cache;
use crate::cluster::{HEAL_LIMIT, until};
use crate::deployment::Deployment;
use crate::deployment::image::BLOCK_BYTES;
use crate::deployment::ledger::{self, Damage};
use crate::log::Log;
use crate::nemesis::admin;
use crate::seats::Seat;
use crate::verdict;
use crate::workloads::mix::MIX;

/// The local directory of the backups.
pub(super) const REPOSITORY: &str = "backups";
const MIX_SPAN: Duration = Duration::from_secs(6);
/// How often each of two mounts takes each kind of lock.
const LOCK_TURNS: u64 = 25;
/// Two renewals of a session.
const TRAFFIC_SPAN: Duration = Duration::from_secs(4);

pub(super) const TABLE: &[Activity] = &[
    Activity::new("split", split).once(),
    Activity::new("mix", mix),
    Activity::new("locks", contend_for_locks),
    Activity::new("quota", |site, _| site.exhaust_quota(REPLICATED)),
    Activity::new("token", revoke_token),
    Activity::new("snapshot", snapshot),
    Activity::new("clone-restore", clone_and_restore),
    Activity::new("export-import", export_and_import),
    Activity::new("backup", back_up),
    Activity::new("seal", seal),
    Activity::new("exclusive", take_over),
    Activity::new("policy", pools::change_policy),
    Activity::new("pools", pools::churn),
    Activity::new("dormant", wake_dormant_mount).without_load(),
];

fn any_volume(random: &mut ChaCha8Rng) -> &'static str {
    VOLUMES[random.random_range(0..VOLUMES.len())]
}

/// Regions never merge.
fn split(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    let driver = &site.cluster.driver;
    let before = admin::regions(driver)?;
    driver.set("region_size", "4MiB")?;
    admin::await_split(driver, before)?;
    driver.set("region_size", "1GiB")
}

/// Two mounts make calls of every kind in one directory. Their history must be linearizable.
fn mix(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let (log, seed) = (Log::new(), random.random());
    let seats = [REPLICATED_WRITER, CRASHING_WRITER].map(|mount| {
        let directory = site.point(mount).join("mix");
        Seat::new(&directory, Cache::Bypassed, Metadata::Replicated, &log)
    });
    DirBuilder::new().mode(0o755).create(seats[0].path())?;
    seats.iter().for_each(Seat::occupy);
    let root = seats[0].client(2 * seats.len())?.root;
    std::thread::scope(|scope| {
        for (client, seat) in seats.iter().chain(&seats).enumerate() {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            random.set_stream(client as u64);
            scope.spawn(move || seat.work(client, &MIX, &mut random));
        }
        std::thread::sleep(MIX_SPAN);
        seats.iter().for_each(Seat::end);
    });
    let history = log.noted().history;
    ensure!(!history.events().is_empty(), "no call was made");
    let anomalies = verdict::order(&history, root, MIX.order);
    let describe = |anomaly: &verdict::Anomaly| {
        let lines: Vec<String> = anomaly.events.iter().map(verdict::line).collect();
        format!("{}:\n    {}", anomaly.title, lines.join("\n    "))
    };
    none(anomalies.iter().map(describe).collect())?;
    Ok(std::fs::remove_dir_all(seats[0].path())?)
}

/// Two mounts wait for a lock in turn, and raise a counter under it.
fn contend_for_locks(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    let paths = [REPLICATED_WRITER, CRASHING_WRITER].map(|mount| site.point(mount).join("counter"));
    for lock in [lock_with_flock, lock_with_fcntl] {
        std::fs::write(&paths[0], 0_u64.to_le_bytes())?;
        std::thread::scope(|scope| {
            let other = scope.spawn(|| raise_counter(&paths[1], lock));
            raise_counter(&paths[0], lock).and(other.join().expect("it does not panic"))
        })?;
        let (found, expected) = (std::fs::read(&paths[0])?, 2 * LOCK_TURNS);
        ensure!(
            found == expected.to_le_bytes(),
            "the counter is {found:?}, not {expected}"
        );
        std::fs::remove_file(&paths[0])?;
    }
    Ok(())
}

fn lock_with_flock(file: &File) -> Result<()> {
    Ok(file.lock()?)
}

fn lock_with_fcntl(file: &File) -> Result<()> {
    let whole = libc::flock {
        l_type: libc::F_WRLCK.try_into()?,
        l_whence: libc::SEEK_SET.try_into()?,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLKW(&whole))?;
    Ok(())
}

/// Closing the file releases the lock.
fn raise_counter(path: &Path, lock: fn(&File) -> Result<()>) -> Result<()> {
    for _ in 0..LOCK_TURNS {
        let (file, mut bytes) = (File::options().read(true).write(true).open(path)?, [0; 8]);
        lock(&file)?;
        file.read_exact_at(&mut bytes, 0)?;
        file.write_all_at(&(u64::from_le_bytes(bytes) + 1).to_le_bytes(), 0)?;
    }
    Ok(())
}

fn revoke_token(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    let id = site.create_token(REPLICATED, "revoked")?;
    let mount = site.mount_temporarily(&["--token-file", &site.file("revoked")])?;
    let path = mount.point.join("by-token");
    std::fs::create_dir(&path)?;
    std::fs::remove_dir(&path)?;
    site.admin(&["token", "revoke", &id])?;
    let result = std::fs::create_dir(&path).map_err(|error| error.kind());
    ensure!(
        result == Err(ErrorKind::PermissionDenied),
        "mkdir with a revoked token returned {result:?}"
    );
    Ok(())
}

fn snapshot(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let volume = any_volume(random);
    let name = site.snapshot(volume)?;
    site.check_new_snapshots()?;
    site.remove_snapshot(volume, &name)
}

/// Clones a volume, changes the clone, and restores it to its first state.
fn clone_and_restore(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let (volume, clone) = (any_volume(random), "clone");
    let command = ["volume", "clone", volume, clone];
    let first = site.capture(volume, &command, || site.read(clone, Damage::Nothing))?;
    site.track_clone(volume, clone, &first);
    let snapshot = site.snapshot(clone)?;
    site.check_new_snapshots()?;
    site.write_some(clone, random)?.stop()?;
    let previous = site.restore(clone, &snapshot)?;
    let changes = ledger::changes(&first, &site.check_volume(clone)?, Damage::Nothing);
    site.report("the restored clone", changes);
    site.check_volume(&previous)?;
    site.remove_volume(clone)?;
    site.remove_volume(&previous)
}

fn export_and_import(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let (volume, archive) = (any_volume(random), site.file("export.tar"));
    site.capture(volume, &["volume", "export", volume, &archive], || {
        site.admin(&["volume", "import", "imported", &archive])?;
        site.read("imported", Damage::Nothing)
    })?;
    std::fs::remove_file(&archive)?;
    site.remove_volume("imported")
}

/// Makes an incremental backup, prunes all but two, and restores the new one.
fn back_up(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    let (target, restored) = (site.file(REPOSITORY), site.file("restored"));
    let passphrase = site.save_private("passphrase", "the passphrase of a soak")?;
    let key = format!("--passphrase-file={passphrase}");
    let create = ["backup", "create", REPLICATED, &target, &key];
    site.capture(REPLICATED, &create, || {
        site.admin(&[
            "backup",
            "prune",
            &target,
            &key,
            "--keep-last=2",
            "--grace=0",
        ])?;
        site.admin(&["backup", "restore", &target, &key, "--to-dir", &restored])?;
        site.read_directory(Path::new(&restored), Damage::Nothing)
    })?;
    Ok(std::fs::remove_dir_all(&restored)?)
}

/// Replaces one cold file and writes into another, then waits until that much data is sealed again.
fn seal(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let mut writer = cold_writer(site);
    let paths = writer.ledger.lock().paths_in(&writer.directory);
    let block = random.random_range(0..COLD_FILE_BLOCKS);
    writer.remove(&paths[0])?;
    writer.write(&paths[1], block..block + 1, true)?;
    writer.create(COLD_FILE_BLOCKS, true)?;
    let cold_bytes = (COLD_FILES * COLD_FILE_BLOCKS * BLOCK_BYTES) as u64;
    let driver = &site.cluster.driver;
    driver.reach("the cold files are sealed", HEAL_LIMIT, |status| {
        status
            .erasure
            .is_some_and(|it| it.sealed_bytes >= cold_bytes)
    })?;
    Ok(())
}

/// An exclusive volume refuses a second writer, and passes to a successor when its mount is killed.
fn take_over(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    site.create_volume("exclusive", Metadata::Deferred, &["--exclusive"])?;
    let holder = site.write_some("exclusive", random)?;
    let (host, point) = (
        Host::Client(CRASHING_WRITER),
        site.plan.home.join("refused"),
    );
    std::fs::create_dir_all(&point)?;
    let mut second = (site.cluster.driver).mount_command(host, &point, &["--volume=exclusive"]);
    let second = processes::run(&mut second, HEAL_LIMIT, Echo::Hide)?;
    ensure!(
        !second.success() && second.text.contains("mounted for writing"),
        "a second writer was not refused:\n{}",
        second.tail()
    );
    holder.kill()?;
    site.check_volume("exclusive").context("the successor")?;
    site.remove_volume("exclusive")
}

/// The idle mount reads a file, becomes dormant, and must then see a change of that file. Only its traffic shows dormancy.
/// Under load it would be asked about every deleted file, which hides the difference.
fn wake_dormant_mount(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    let (reader, mut writer) = (site.writer(IDLE_MOUNT), cold_writer(site));
    let path = writer.ledger.lock().paths_in(&writer.directory).remove(0);
    let (network, machine) = (
        site.cluster.network(),
        site.cluster.mount_machine(IDLE_MOUNT),
    );
    let traffic = || -> Result<u64> {
        let before = network.sent_bytes(machine)?;
        std::thread::sleep(TRAFFIC_SPAN);
        Ok(network.sent_bytes(machine)? - before)
    };
    reader.verify(&path)?;
    let open = File::open(site.point(IDLE_MOUNT).join(&path))?;
    let awake = traffic()?;
    drop(open);
    until("the idle mount is dormant", || Ok(2 * traffic()? < awake))?;
    writer.write(&path, 0..1, true)?;
    Ok(reader.verify(&path)?)
}
