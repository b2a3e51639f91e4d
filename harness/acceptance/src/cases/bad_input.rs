//! Acceptance tests for invalid input: each case gives a clear error within seconds, and loses no data.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::cluster::{Cluster, free_address};
use super::mount::{Mount, fresh_log};
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase, up};
use polyfs_processes::{self as process, Daemon, Echo};

/// The target for reporting an error. The test allows three times as long.
const ERROR_TIME_TARGET: Duration = Duration::from_secs(5);
pub(super) const ERROR_TIME_MAX: Duration = Duration::from_secs(3 * ERROR_TIME_TARGET.as_secs());
const LIMIT: Duration = Duration::from_secs(400);

/// Garbage on every port.
pub(super) const NETWORK: TestCase = TestCase {
    id: "bad-network",
    title: "random bytes and truncated frames on any port close only that connection",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: LIMIT,
    run: network,
};

/// A node of somebody else.
pub(super) const FOREIGN_NODE: TestCase = TestCase {
    id: "bad-cluster",
    title: "a node of another cluster is refused and changes nothing",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: LIMIT,
    run: foreign_node,
};

/// Places where nothing can be mounted, clusters that are not there.
pub(super) const MOUNTPOINT: TestCase = TestCase {
    id: "bad-mountpoint",
    title: "a bad mount point, no /dev/fuse, an unreachable waypoint: a clear error at once",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: LIMIT,
    run: mountpoint,
};

/// Directories that are not ours to use.
pub(super) const DATA: TestCase = TestCase {
    id: "bad-data",
    title: "a data directory in use, or of a newer version, or of something else: a clear error",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: LIMIT,
    run: data,
};

/// No room.
pub(super) const FULL: TestCase = TestCase {
    id: "bad-full",
    title: "a full disk returns ENOSPC, removing works, and nothing is lost",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: LIMIT,
    run: full,
};

/// The command must fail, with exit code `code`, soon, and say all of `words`.
pub(super) fn must_fail(
    what: &str,
    command: &mut Command,
    code: i32,
    words: &[&str],
) -> Result<Duration> {
    let started = Instant::now();
    let finished = process::run(command, ERROR_TIME_MAX, Echo::Hide)?;
    let took = started.elapsed();
    let status = finished.status.with_context(|| {
        format!(
            "{what}: no end within {} s\n{}",
            ERROR_TIME_MAX.as_secs(),
            finished.tail()
        )
    })?;
    ensure!(
        status.code() == Some(code),
        "{what}: {status} instead of exit code {code}\n{}",
        finished.tail()
    );
    let text = finished.text.to_lowercase();
    for word in words {
        ensure!(
            text.contains(&word.to_lowercase()),
            "{what}: the error does not say {word:?}:\n{}",
            finished.tail()
        );
    }
    ensure!(
        !text.contains("panicked"),
        "{what}: it panicked\n{}",
        finished.tail()
    );
    Ok(took)
}

fn polyfs(context: &Context, arguments: &[&str], path: &Path) -> Command {
    let mut command = process::command(&context.binary);
    command.args(arguments).arg(path);
    command
}

/// A connection that sends `bytes` must be closed by the other side, whatever it answers before.
fn send_garbage(address: &str, bytes: &[u8]) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(ERROR_TIME_MAX))?;
    // It may be closed while we still send.
    let _sent = stream.write_all(bytes);
    let mut rest = Vec::new();
    match stream.read_to_end(&mut rest) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => Ok(()),
        Err(error) => Err(error).context(format!(
            "{address} keeps the connection of {} bytes",
            bytes.len()
        )),
    }
}

/// Does the same at each address at once, since much of it is waiting; adds up what that took.
fn side_by_side(
    addresses: &[String],
    send: impl Fn(&str) -> Result<usize> + Sync,
) -> Result<usize> {
    std::thread::scope(|scope| {
        let send = &send;
        let running: Vec<_> = addresses
            .iter()
            .map(|address| scope.spawn(move || send(address)))
            .collect();
        let ended = running.into_iter();
        let ended = ended.map(|one| one.join().ok().context("it panicked")?);
        ended.sum()
    })
}

fn garbage(address: &str) -> Result<usize> {
    let lengths = [0, 1, 3, 4, 11, 16, 17, 64, 1000, 100_000];
    for (number, length) in lengths.into_iter().enumerate() {
        let number = u64::try_from(number)?;
        send_garbage(address, &content(number, length))?;
        // Lengths that promise more than ever comes, then silence.
        let mut promising = vec![0xff; 12];
        promising.extend(content(number, length));
        send_garbage(address, &promising)?;
        let mut small = u32::to_le_bytes(100).to_vec();
        small.extend(content(number, length.min(40)));
        send_garbage(address, &small)?;
    }
    Ok(3 * lengths.len())
}

fn network(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let mount = cluster.mount("m")?;
    std::fs::write(mount.point.join("file"), content(7, 500_000))?;
    let mut addresses = vec![cluster.waypoint.clone()];
    addresses.extend((0..3).map(|node| cluster.address(node).to_owned()));
    let mut sent = side_by_side(&addresses, garbage)?;
    sent += frames::send(context, &addresses)?;
    cluster.heal(3)?;
    ensure!(std::fs::read(mount.point.join("file"))? == content(7, 500_000));
    cluster.fsck()?;
    mount.stop()?;
    Ok(Measurement::count(
        sent,
        "connections",
        "closed, all the rest as before",
    ))
}

fn foreign_node(context: &Context) -> Result<Measurement> {
    let ours = Cluster::whole(&context.binary, &context.directory("ours")?, 3)?;
    let mut theirs = Cluster::start(&context.binary, &context.directory("theirs")?, 1)?;
    let before = ours.status()?;
    let mount = ours.mount("m")?;
    std::fs::write(mount.point.join("before"), content(1, 100_000))?;
    theirs.kill_all()?;
    let mut command = process::command(&context.binary);
    command.arg("node").arg("--data").arg(theirs.data(0));
    command.args(["--listen", &free_address()?, "--waypoint", &ours.waypoint]);
    let log = fresh_log(&context.scratch, "stranger");
    let stranger = Daemon::start("the stranger", &mut command, &log)?;
    let started = Instant::now();
    let said = loop {
        let text = std::fs::read_to_string(&log)
            .unwrap_or_default()
            .to_lowercase();
        if text.contains("another cluster") || text.contains("other cluster") {
            break started.elapsed();
        }
        ensure!(
            started.elapsed() < ERROR_TIME_MAX,
            "it says nothing of another cluster:\n{}",
            stranger.output()
        );
        std::thread::sleep(Duration::from_millis(50));
    };
    // Who has a mount goes on; who only knows the waypoint is told of both clusters until one has gone.
    ensure!(std::fs::read(mount.point.join("before"))? == content(1, 100_000));
    std::fs::write(mount.point.join("meanwhile"), content(2, 100_000))?;
    drop(stranger);
    ours.heal(before.nodes.len())?;
    ensure!(std::fs::read(mount.point.join("meanwhile"))? == content(2, 100_000));
    mount.stop()?;
    Measurement::within(said, ERROR_TIME_MAX, "until it said so, aim 5 s")
}

fn mountpoint(context: &Context) -> Result<Measurement> {
    let data = context.directory("data")?;
    let with_data = |point: &Path| {
        let mut command = polyfs(context, &["up"], point);
        command.arg("--data").arg(&data);
        command
    };
    let file = context.scratch.join("file");
    std::fs::write(&file, b"")?;
    let full = context.directory("full")?;
    std::fs::write(full.join("something"), b"")?;
    let mut slowest = Duration::ZERO;
    let mut told = |what: &str, command: &mut Command, words: &[&str]| -> Result<()> {
        slowest = slowest.max(must_fail(what, command, 1, words)?);
        Ok(())
    };
    let missing = context.scratch.join("missing");
    told(
        "a missing mount point",
        &mut with_data(&missing),
        &["missing"],
    )?;
    told(
        "a file as mount point",
        &mut with_data(&file),
        &["file", "directory"],
    )?;
    told(
        "a mount point in use",
        &mut with_data(&full),
        &["full", "empty"],
    )?;
    let point = context.directory("m")?;
    let hidden = r#"mount -t tmpfs none /dev; mknod -m 666 /dev/null c 1 3; mknod -m 666 /dev/urandom c 1 9; exec "$@""#;
    let mut command = process::command("unshare");
    command.args(["-m", "bash", "-euc", hidden, "bash"]);
    command
        .arg(&context.binary)
        .arg("up")
        .arg(&point)
        .arg("--data")
        .arg(&data);
    told("no /dev/fuse", &mut command, &["/dev/fuse"])?;
    let nobody = free_address()?;
    let mut command = polyfs(context, &["mount", "--waypoint", &nobody], &point);
    told("nobody at the waypoint (mount)", &mut command, &[&nobody])?;
    let mut command = process::command(&context.binary);
    command.args(["status", "--waypoint", &nobody]);
    told("nobody at the waypoint (status)", &mut command, &[&nobody])?;
    // A node waits for its waypoint, and says so.
    let mut command = process::command(&context.binary);
    command
        .arg("node")
        .arg("--data")
        .arg(context.directory("n")?);
    command.args(["--listen", &free_address()?, "--waypoint", &nobody]);
    let log = fresh_log(&context.scratch, "waiting");
    let node = Daemon::start("the node", &mut command, &log)?;
    let started = Instant::now();
    while !std::fs::read_to_string(&log)
        .unwrap_or_default()
        .contains(&nobody)
    {
        ensure!(
            started.elapsed() < ERROR_TIME_MAX,
            "a node does not say which waypoint it waits for:\n{}",
            node.output()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    must_fail(
        "an option that is not there",
        &mut polyfs(context, &["up", "--wrong"], &point),
        2,
        &["--wrong"],
    )?;
    Measurement::within(slowest, ERROR_TIME_MAX, "at most, aim 5 s; 8 cases")
}

fn data(context: &Context) -> Result<Measurement> {
    let mount = up::up(context)?;
    std::fs::write(mount.point.join("file"), content(3, 70_000))?;
    let data = context.scratch.join("data");
    let other = context.directory("other")?;
    let mut again = polyfs(context, &["up"], &other);
    again.arg("--data").arg(&data);
    let mut slowest = must_fail("a data directory in use", &mut again, 1, &["in use"])?;
    mount.stop()?;
    // Log segments and the identity name their format: a sound version from the future in each.
    let mut versions = 0;
    for entry in std::fs::read_dir(&data)? {
        let path = entry?.path();
        let Some(seal) = Seal::of(&path)? else {
            continue;
        };
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .open(&path)?;
        let mut old = vec![0; seal.bytes + 4];
        file.read_exact_at(&mut old, 0)?;
        let mut newer = old[..seal.bytes].to_vec();
        newer[seal.version] = 0x7f;
        newer.extend(crc32c(&newer).to_le_bytes());
        file.write_all_at(&newer, 0)?;
        let mut command = polyfs(context, &["up"], &other);
        command.arg("--data").arg(&data);
        let what = format!("a newer version in {}", path.display());
        slowest = slowest.max(must_fail(&what, &mut command, 1, &["version", "upgrade"])?);
        file.write_all_at(&old, 0)?;
        versions += 1;
    }
    ensure!(
        versions > 0,
        "no file of {} names its version",
        data.display()
    );
    let mount = up::up(context)?;
    ensure!(std::fs::read(mount.point.join("file"))? == content(3, 70_000));
    mount.stop()?;
    let more = format!("at most, aim 5 s; in use, {versions} newer formats");
    Measurement::within(slowest, ERROR_TIME_MAX, &more)
}

/// Where docs/reference/format.md puts a version, and how many bytes the CRC32C covers that comes right after them.
struct Seal {
    version: usize,
    bytes: usize,
}

impl Seal {
    /// Other files have no version of their own.
    fn of(path: &Path) -> Result<Option<Self>> {
        let file = std::fs::File::open(path)?;
        if path.file_name().is_some_and(|name| name == "identity") {
            let bytes = usize::try_from(file.metadata()?.len())? - 4;
            return Ok(Some(Self { version: 0, bytes }));
        }
        let mut head = [0; 8];
        let is_segment = path.is_file() && file.read_at(&mut head, 0)? == 8 && head == *b"PolyFSws";
        let (version, bytes) = (8, 32);
        Ok(is_segment.then_some(Self { version, bytes }))
    }
}

/// The checksum of all formats, bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    let fold = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    !bytes.iter().fold(!0, |crc: u32, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| fold(crc))
    })
}

/// A disk of this size, in memory.
pub(super) const SMALL_DISK: &str = "size=900m";

/// Making the file, writing and syncing it may each find the disk full.
pub(super) fn store(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Reads past the kernel's pages.
pub(super) fn stored(path: &Path) -> Result<Vec<u8>> {
    let direct = nix::libc::O_DIRECT;
    let mut file = std::fs::File::options()
        .read(true)
        .custom_flags(direct)
        .open(path)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// What the file `fill-NUMBER` of [`fill_up`] holds.
pub(super) fn block(number: u64) -> Vec<u8> {
    content(100 + number, 4 << 20)
}

/// Stores blocks until there is no room for another: how many were acknowledged, and how long the refusal took.
pub(super) fn fill_up(point: &Path) -> Result<(u64, Duration)> {
    for number in 0..1000 {
        let (path, bytes) = (point.join(format!("fill-{number}")), block(number));
        let tried = Instant::now();
        let Err(error) = store(&path, &bytes) else {
            continue;
        };
        let took = tried.elapsed();
        ensure!(
            error.raw_os_error() == Some(nix::libc::ENOSPC),
            "a full disk says {error}"
        );
        ensure!(took < ERROR_TIME_MAX, "a full disk says so after {took:?}");
        return Ok((number, took));
    }
    bail!("a small disk takes 1000 blocks of 4 MiB")
}

fn full(context: &Context) -> Result<Measurement> {
    let disk = context.directory("data")?;
    let script = r#"mount -t tmpfs -o "$1" none "$2""#;
    context.bash(
        "a small disk",
        script,
        &[SMALL_DISK.as_ref(), disk.as_os_str()],
        ERROR_TIME_MAX,
    )?;
    let mount = up::up(context)?;
    let kept = content(5, 3_000_000);
    std::fs::write(mount.point.join("kept"), &kept)?;
    let (written, refused) = fill_up(&mount.point)?;
    // What was acknowledged is there before it is removed.
    for number in 0..written {
        let found = stored(&mount.point.join(format!("fill-{number}")))?;
        ensure!(
            found == block(number),
            "block {number} was acknowledged and is another"
        );
    }
    ensure!(stored(&mount.point.join("kept"))? == kept);
    for entry in std::fs::read_dir(&mount.point)? {
        let entry = entry?;
        if entry.file_name() != "kept" {
            std::fs::remove_file(entry.path()).context("removing on a full disk")?;
        }
    }
    let started = Instant::now();
    while store(&mount.point.join("after"), &block(0)).is_err() {
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "no room a minute after removing all"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    mount.stop()?;
    after_full(context, &disk, &kept)?;
    context.bash("end", r#"umount "$1""#, &[&disk], ERROR_TIME_MAX)?;
    let more = format!(
        "until ENOSPC, which took {:.2} s, aim 5 s; read back, removed, written again, fsck",
        refused.as_secs_f64()
    );
    let written = u32::try_from(written * 4)?;
    Ok(Measurement::new(f64::from(written), "MiB", &more))
}

/// The next start has exactly what was left, and nothing is wrong with it.
fn after_full(context: &Context, disk: &Path, kept: &[u8]) -> Result<()> {
    let waypoint = free_address()?;
    let point = context.scratch.join("mnt");
    let mut command = polyfs(context, &["up"], &point);
    command.arg("--data").arg(disk);
    command.args(["--listen", &waypoint]);
    let mount = Mount::start("polyfs up", &mut command, &point, &context.scratch)?;
    let mut names = std::fs::read_dir(&point)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<Result<Vec<_>>>()?;
    names.sort();
    ensure!(names == ["after", "kept"], "there are {names:?}");
    ensure!(std::fs::read(point.join("kept"))? == kept);
    ensure!(std::fs::read(point.join("after"))? == block(0));
    let mut command = process::command(&context.binary);
    command.args(["fsck", "--waypoint", &waypoint]);
    process::check("fsck", &mut command, Duration::from_secs(60))?;
    mount.stop().map(drop)
}

/// Frames as they should be, cut and changed.
///
/// Knows as much of the wire as it takes to be let in: `node/net/src/frame.rs` and the first words of `node/net/src/wire.rs`.
/// What it makes is checked by being answered.
mod frames {
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, TcpListener, TcpStream};

    use anyhow::{Context as _, Result, ensure};

    use super::{Context, ERROR_TIME_MAX, crc32c, process};

    const PREFIX: usize = 20;
    const MAGIC: &[u8] = b"PFS1";

    fn frame(header: &[u8]) -> Result<Vec<u8>> {
        let length = u32::try_from(header.len())?.to_le_bytes();
        let (nothing, payload_crc) = ([0; 4], crc32c(&[]).to_le_bytes());
        let covered = [&length[..], &nothing, &payload_crc, header].concat();
        let header_crc = crc32c(&covered).to_le_bytes();
        let pieces = [MAGIC, &length, &nothing, &header_crc, &payload_crc, header];
        Ok(pieces.concat())
    }

    /// The question that `polyfs status` asks first.
    fn status_request(context: &Context) -> Result<Vec<u8>> {
        let door = TcpListener::bind("127.0.0.1:0")?;
        let address = door.local_addr()?.to_string();
        let mut command = process::command(&context.binary);
        command.args(["status", "--waypoint", &address]);
        let log = super::fresh_log(&context.scratch, "status");
        let _asking = process::Daemon::start("polyfs status", &mut command, &log)?;
        let (mut stream, _) = door.accept()?;
        stream.set_read_timeout(Some(ERROR_TIME_MAX))?;
        let mut question = vec![0; PREFIX];
        stream.read_exact(&mut question)?;
        let length = u32::from_le_bytes(question[4..8].try_into()?);
        let mut header = vec![0; usize::try_from(length)?];
        stream.read_exact(&mut header)?;
        question.extend(header);
        Ok(question)
    }

    /// A mount's greeting to any node of a cluster, whose id is given as it is encoded. It knows feature levels 1 to 100, and not
    /// yet the cluster's.
    fn hello(version: u8, cluster: &[u8]) -> Result<Vec<u8>> {
        frame(&[&[0, version], cluster, &[0, 1], &[1, 100, 0]].concat())
    }

    /// What comes for `bytes` and an end, until the other side ends too.
    fn exchange(address: &str, bytes: &[u8]) -> Result<Vec<u8>> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(ERROR_TIME_MAX))?;
        // It may be closed while we still send.
        let _sent = stream.write_all(bytes);
        let _ended = stream.shutdown(Shutdown::Write);
        let mut answer = Vec::new();
        match stream.read_to_end(&mut answer) {
            Ok(_) => Ok(answer),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => Ok(answer),
            Err(error) => Err(error).context(format!("{address} keeps the connection")),
        }
    }

    /// The cluster's id as it is encoded, from the refusal of a greeting to another: result and reason come before it.
    fn cluster(address: &str, version: u8) -> Result<Vec<u8>> {
        let refusal = exchange(address, &hello(version, &[0])?)?;
        ensure!(
            refusal.get(PREFIX..PREFIX + 3) == Some(&[1, 1, 1]),
            "a greeting to another cluster gets {refusal:?}"
        );
        Ok(refusal[PREFIX + 3..].to_vec())
    }

    /// Sends each frame cut at every byte, with a bit flipped in every byte, and with something cut behind it; the first
    /// address is the waypoint's. Says how many connections that took.
    pub(super) fn send(context: &Context, addresses: &[String]) -> Result<usize> {
        let question = status_request(context)?;
        let version = question[PREFIX + 1];
        let hello = hello(version, &cluster(&addresses[1], version)?)?;
        super::side_by_side(addresses, |address| {
            let is_waypoint = *address == addresses[0];
            let mut sent = 0;
            for (whole, is_for) in [(&question, is_waypoint), (&hello, !is_waypoint)] {
                let answer = exchange(address, whole)?;
                let let_in: &[u8] = if is_waypoint { &[10, 0] } else { &[1, 0] };
                let right = answer.starts_with(MAGIC)
                    && is_for == (answer.get(PREFIX..PREFIX + 2) == Some(let_in));
                ensure!(right, "{address} says {answer:?} to {whole:?}");
                let behind = [&whole[..], &whole[..whole.len() - 1]].concat();
                exchange(address, &behind)?;
                for at in 0..whole.len() {
                    let mut changed = whole.clone();
                    changed[at] ^= 0x10;
                    for bad in [&whole[..at], &changed] {
                        let answer = exchange(address, bad)?;
                        ensure!(answer.is_empty(), "{address} answers {bad:?}: {answer:?}");
                    }
                }
                sent += 2 + 2 * whole.len() + wait_out(address, whole)?;
            }
            Ok(sent)
        })
    }

    /// A frame cut at every byte, without an end: all side by side, since each is waited for.
    fn wait_out(address: &str, whole: &[u8]) -> Result<usize> {
        std::thread::scope(|scope| {
            let cuts = 0..whole.len();
            let cut = |end| scope.spawn(move || super::send_garbage(address, &whole[..end]));
            let waiting: Vec<_> = cuts.map(cut).collect();
            let count = waiting.len();
            for one in waiting {
                one.join().ok().context("it panicked")??;
            }
            Ok(count)
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_is_crc32c() {
        assert_eq!(super::crc32c(b"123456789"), 0xe306_9283);
    }
}
