//! The tasks of a soak. Each uses a feature, checks its result, and removes what it has made.

use std::fs::{DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use parking_lot::Mutex;
use polyfs_processes::cluster::Host;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as processes, Echo};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::activity::Activity;
use super::pools;
use super::site::{
    AMPLE_QUOTA, COLD_FILE_BLOCKS, COLD_FILES, CRASHING_WRITER, DURABLE_WRITER, IDLE_MOUNT,
    SharedLedger, Site, VOLUMES, check, none, read,
};
use crate::client::Cache;
use crate::cluster::{HEAL_LIMIT, until};
use crate::features::image::{BLOCK_BYTES, Image};
use crate::features::ledger::{self, Damage, Ledger};
use crate::log::Log;
use crate::nemesis::admin;
use crate::seats::Seat;
use crate::verdict;
use crate::workloads::mix::MIX;

const DURABLE: &str = Metadata::Durable.name();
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
    Activity::new("quota", exhaust_quota),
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

fn any_volume(random: &mut ChaCha8Rng) -> Metadata {
    VOLUMES[random.random_range(0..VOLUMES.len())]
}

/// Regions never merge.
fn split(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let driver = &site.cluster.driver;
    let before = admin::regions(driver)?;
    driver.set("region_size", "4MiB")?;
    admin::await_split(driver, before)?;
    driver.set("region_size", "1GiB")
}

/// Two mounts make calls of every kind in one directory. Their history must be linearizable.
fn mix(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let (log, seed) = (Log::new(), random.random());
    let seats = [DURABLE_WRITER, CRASHING_WRITER].map(|mount| {
        let directory = site.point(mount).join("mix");
        Seat::new(&directory, Cache::Bypassed, Metadata::Durable, &log)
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
fn contend_for_locks(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let paths = [DURABLE_WRITER, CRASHING_WRITER].map(|mount| site.point(mount).join("counter"));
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

fn exhaust_quota(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    site.admin(&["volume", "set", DURABLE, "--size", "8KiB"])?;
    until("the quota refuses writes", || {
        Ok(site.ledger(Metadata::Durable).lock().quota_errors > 2)
    })?;
    site.admin(&["volume", "set", DURABLE, "--size", AMPLE_QUOTA])
}

fn revoke_token(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let id = site.create_token(DURABLE, "revoked")?;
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

/// Runs a command that captures a volume at one instant. What `read_copy` returns must be the content of that instant.
fn capture(
    site: &Site,
    volume: Metadata,
    command: &[&str],
    read_copy: &dyn Fn() -> Result<Image>,
) -> Result<Image> {
    let from = site.log.now();
    site.admin(command)?;
    let during = from..site.log.now();
    let image = read_copy()?;
    check(site.ledger(volume), &image, during)
        .with_context(|| format!("the result of polyfs {}", command.join(" ")))?;
    Ok(image)
}

fn snapshot(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let volume = any_volume(random);
    let name = volume.name();
    capture(
        site,
        volume,
        &["snapshot", "create", name, "manual"],
        &|| site.read_mounted(&["--volume", name, "--snapshot=manual"]),
    )?;
    site.admin(&["snapshot", "remove", name, "manual"])
}

/// Clones a volume, changes the clone, and restores it to its first state.
fn clone_and_restore(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let volume = any_volume(random);
    let read_clone = || site.read_mounted(&["--volume=clone"]);
    let first = capture(
        site,
        volume,
        &["volume", "clone", volume.name(), "clone"],
        &read_clone,
    )?;
    site.admin(&["snapshot", "create", "clone", "first"])?;
    let ledger = Arc::new(Mutex::new(Ledger::inheriting(&first)));
    let mount = site.mount_temporarily(&["--volume=clone"])?;
    site.write_some(&mount.point, volume, &ledger, random)?;
    mount.stop()?;
    let reply = site
        .cluster
        .admin(&["snapshot", "restore", "clone", "first"])?;
    let previous = reply["previous"]
        .as_str()
        .context("no previous volume is named")?;
    none(ledger::changes(&first, &read_clone()?, Damage::Nothing)).context("the restored clone")?;
    let (changed, now) = (site.read_mounted(&["--volume", previous])?, site.log.now());
    check(&ledger, &changed, now..now).context("the changed clone")?;
    site.admin(&["volume", "remove", "clone", "--now"])?;
    site.admin(&["volume", "remove", previous, "--now"])
}

fn export_and_import(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let (volume, archive) = (any_volume(random), site.file("export.tar"));
    capture(
        site,
        volume,
        &["volume", "export", volume.name(), &archive],
        &|| {
            site.admin(&["volume", "import", "imported", &archive])?;
            site.read_mounted(&["--volume=imported"])
        },
    )?;
    std::fs::remove_file(&archive)?;
    site.admin(&["volume", "remove", "imported", "--now"])
}

/// Makes an incremental backup, prunes all but two, and restores the new one.
fn back_up(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let (target, restored) = (site.file(REPOSITORY), site.file("restored"));
    let passphrase = site.save_private("passphrase", "the passphrase of a soak")?;
    let key = format!("--passphrase-file={passphrase}");
    let create = ["backup", "create", DURABLE, &target, &key];
    capture(site, Metadata::Durable, &create, &|| {
        site.admin(&[
            "backup",
            "prune",
            &target,
            &key,
            "--keep-last=2",
            "--grace=0",
        ])?;
        site.admin(&["backup", "restore", &target, &key, "--to-dir", &restored])?;
        read(Path::new(&restored))
    })?;
    Ok(std::fs::remove_dir_all(&restored)?)
}

/// Replaces one cold file and writes into another, then waits until that much data is sealed again.
fn seal(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let mut writer = site.cold_writer(DURABLE_WRITER);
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
fn take_over(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    site.admin(&["volume", "create", "exclusive", "--exclusive"])?;
    let (holder, ledger) = (
        site.mount_temporarily(&["--volume=exclusive"])?,
        SharedLedger::default(),
    );
    site.write_some(&holder.point, Metadata::Deferred, &ledger, random)?;
    let (host, point) = (Host::Client(DURABLE_WRITER), site.home().join("refused"));
    std::fs::create_dir_all(&point)?;
    let mut second = (site.cluster.driver).mount_command(host, &point, &["--volume=exclusive"]);
    let second = processes::run(&mut second, HEAL_LIMIT, Echo::Hide)?;
    ensure!(
        !second.success() && second.text.contains("mounted for writing"),
        "a second writer was not refused:\n{}",
        second.tail()
    );
    holder.kill()?;
    let image = site.read_mounted(&["--volume=exclusive"])?;
    let now = site.log.now();
    check(&ledger, &image, now..now).context("the successor")?;
    site.admin(&["volume", "remove", "exclusive", "--now"])
}

/// The idle mount reads a file, becomes dormant, and must then see a change of that file. Only its traffic shows dormancy.
/// Under load it would be asked about every deleted file, which hides the difference.
fn wake_dormant_mount(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let (reader, mut writer) = (
        site.cold_writer(IDLE_MOUNT),
        site.cold_writer(DURABLE_WRITER),
    );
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
