//! Acceptance tests for silent corruption: bits are flipped in each kind of file.
//!
//! One pass flips a bit in every used 4 KiB block, since a single flip may never be read. Another flips one critical bit.
//! A single node must report the damage and stop; in a cluster, the other nodes serve. No read may return wrong bytes.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use polyfs_processes::inspect::has_ended;

use super::bad_input::ERROR_TIME_MAX;
use super::cluster::Cluster;
use super::mount::{Mount, fresh_log};
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase, up};

/// One node.
pub(super) const SINGLE: TestCase = TestCase {
    id: "damage-single",
    title: "flipped bits in each kind of file: a single node reports them, and never serves wrong bytes",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(400),
    run: single,
};

/// Three nodes.
pub(super) const THREE: TestCase = TestCase {
    id: "damage-three",
    title: "flipped bits in each kind of file of one node: the others serve everything",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: three,
};

const FILES: u64 = 60;
const BLOCK: usize = 4096;
/// The file whose bytes in a data file get a single wrong bit, and which of its blocks.
const VICTIM: u64 = 55;
const VICTIM_BLOCK: usize = 7;
/// Some heartbeats of a node to its master.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(3);
const COPY: &str = r#"rm -rf "$2"; cp -a --sparse=always "$1" "$2""#;
const COPY_LIMIT: Duration = Duration::from_secs(60);

/// A kind of file in a data directory, and the words of which it must say all when one is damaged.
struct Kind {
    file: &'static str,
    says: &'static [&'static str],
}

/// All there are in use. Nobody reads what the ballast holds, so there is nothing to say of it; a damaged watermark is ignored.
const KINDS: [Kind; 7] = [
    Kind {
        file: "data-0000",
        says: &["corrupt", "data file 0"],
    },
    Kind {
        file: "identity",
        says: &["the file identity is damaged", "empty one"],
    },
    Kind {
        file: "log-0001",
        says: &["damaged", "the log (log-*)", "batch"],
    },
    Kind {
        file: "state.redb",
        says: &["database is damaged", "state.redb", "empty one"],
    },
    Kind {
        file: ".headroom",
        says: &[],
    },
    Kind {
        file: "ballast",
        says: &[],
    },
    Kind {
        file: "watermark",
        says: &[],
    },
];

/// How many bits are flipped.
#[derive(Clone, Copy, Debug)]
enum Flips {
    Every,
    One,
}

fn bytes(number: u64) -> Vec<u8> {
    content(number, number * number * 131 % 400_000)
}

fn fill(point: &Path) -> Result<()> {
    (0..FILES).try_for_each(|number| write(point, number))
}

fn write(point: &Path, number: u64) -> Result<()> {
    let file = std::fs::File::create(point.join(format!("file-{number}")))?;
    file.write_all_at(&bytes(number), 0)?;
    Ok(file.sync_all()?)
}

impl Kind {
    /// Flips bits in the file of this kind; says how many.
    fn damage(&self, data: &Path, flips: Flips) -> Result<usize> {
        let path = data.join(self.file);
        let mut places = Vec::new();
        let held = std::fs::read(&path)?;
        match flips {
            Flips::Every => {
                for (number, block) in held.chunks(BLOCK).enumerate() {
                    if block.iter().any(|byte| *byte != 0) {
                        places.push(number * BLOCK + block.len() / 3);
                    }
                }
            }
            Flips::One => places = self.critical_offsets(&held),
        }
        let file = std::fs::File::options().write(true).open(&path)?;
        for at in &places {
            file.write_all_at(&[held[*at] ^ 0x10], u64::try_from(*at)?)?;
        }
        file.sync_all()?;
        Ok(places.len())
    }

    /// Where one bit matters for certain: a byte, or the same one in each copy where only one copy is in use.
    fn critical_offsets(&self, held: &[u8]) -> Vec<usize> {
        let blocks = held.chunks(BLOCK).enumerate();
        match self.file {
            "data-0000" => {
                let wanted = bytes(VICTIM);
                let wanted = &wanted[VICTIM_BLOCK * BLOCK..][..BLOCK];
                let copies = blocks.filter(|(_, block)| *block == wanted);
                copies.map(|(number, _)| number * BLOCK + 1000).collect()
            }
            // The index in the first record of the batch in the middle: docs/reference/format.md.
            "log-0001" => {
                let full = blocks
                    .filter(|(_, block)| block.starts_with(b"PolyFSwb") && block[72..76] != [0; 4]);
                let batches: Vec<usize> = full.map(|(number, _)| number * BLOCK).collect();
                let middle = batches.get(batches.len() / 2);
                middle.map(|at| at + 84 + 16).into_iter().collect()
            }
            // A key that every state of the database has.
            "state.redb" => {
                let key = b"log segments";
                let copies = held.windows(key.len()).enumerate();
                let copies = copies.filter(|(_, found)| found == key);
                copies.map(|(at, _)| at).collect()
            }
            _ => vec![held.len() / 2],
        }
    }

    /// The damage is named in this log, and nothing panicked.
    fn named(&self, log: &Path) -> Result<()> {
        let text = std::fs::read_to_string(log)?;
        ensure!(!text.contains("panicked"), "it panicked:\n{text}");
        for word in self.says {
            ensure!(text.contains(word), "it does not say {word:?}:\n{text}");
        }
        Ok(())
    }

    /// Waits until [`Self::named`], or says what is missing.
    fn await_named(&self, log: &Path) -> Result<()> {
        let started = Instant::now();
        while self.named(log).is_err() && started.elapsed() < ERROR_TIME_MAX {
            std::thread::sleep(Duration::from_millis(20));
        }
        self.named(log)
    }
}

/// The kinds of files of a data directory must be those of [`KINDS`]: numbers in names don't make another kind.
fn check_kinds(data: &Path) -> Result<()> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(data)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.metadata()?.len() > 0 && name != "lock" {
            found.insert(stem(&name));
        }
    }
    let expected: BTreeSet<String> = KINDS.iter().map(|kind| stem(kind.file)).collect();
    ensure!(found == expected, "other kinds of files: {found:?}");
    Ok(())
}

fn stem(name: &str) -> String {
    name.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// What a single node makes of it.
fn read_damaged(context: &Context, kind: &Kind) -> Result<&'static str> {
    let log = fresh_log(&context.scratch, "mount");
    let mount = match up::up(context) {
        Ok(mount) => mount,
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(text.contains("ended (exit status: 1)"), "{text}");
            kind.named(&log)?;
            return Ok("refused to start");
        }
    };
    let mut refused = 0;
    for number in 0..FILES {
        match std::fs::read(mount.point.join(format!("file-{number}"))) {
            Ok(found) => ensure!(found == bytes(number), "file {number} has wrong bytes"),
            Err(error) => {
                // What is damaged can't be read; then the node ends, and its mount goes.
                let codes = [nix::libc::EIO, nix::libc::ENOTCONN, nix::libc::ECONNABORTED];
                let code = error.raw_os_error();
                ensure!(
                    code.is_some_and(|code| codes.contains(&code)),
                    "file {number}: {error}"
                );
                refused += 1;
            }
        }
    }
    if kind.says.is_empty() {
        ensure!(refused == 0, "{refused} files can't be read");
        mount.stop()?;
        return Ok("is not read");
    }
    let id = mount.id().context("it was started")?;
    kind.await_named(&log)?;
    let started = Instant::now();
    while !has_ended(id) {
        ensure!(started.elapsed() < ERROR_TIME_MAX, "it says so and goes on");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok("stopped")
}

fn single(context: &Context) -> Result<Measurement> {
    let mount = up::up(context)?;
    fill(&mount.point)?;
    mount.kill()?;
    let data = context.scratch.join("data");
    let good = context.scratch.join("good");
    context.bash("copy", COPY, &[&data, &good], COPY_LIMIT)?;
    check_kinds(&good)?;
    let mut told = Vec::new();
    for kind in &KINDS {
        for flips in [Flips::Every, Flips::One] {
            context.bash("copy", COPY, &[&good, &data], COPY_LIMIT)?;
            let flipped = kind.damage(&data, flips)?;
            // Zeros in every block of the ballast.
            if flipped == 0 && kind.says.is_empty() {
                continue;
            }
            ensure!(flipped > 0, "nothing to flip in {}", kind.file);
            let what = read_damaged(context, kind)
                .with_context(|| format!("{flipped} bits flipped in {}", kind.file))?;
            told.push(format!("{} ({flipped} bits) {what}", kind.file));
        }
    }
    // Whole again, it has everything: the damage was what stopped it.
    context.bash("copy", COPY, &[&good, &data], COPY_LIMIT)?;
    let mount = up::up(context)?;
    serves(&mount)?;
    mount.stop()?;
    Ok(Measurement::count(KINDS.len(), "kinds", &told.join(", ")))
}

fn three(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let mount = cluster.mount("m")?;
    fill(&mount.point)?;
    kill_unread(&mut cluster, &mount)?;
    check_kinds(cluster.data(0))?;
    let mut told = Vec::new();
    for kind in &KINDS {
        for flips in [Flips::Every, Flips::One] {
            let lied = corrupt_and_restart(context, &mut cluster, kind, flips, &mount);
            let what = lied.with_context(|| format!("{flips:?} flipped in {}", kind.file))?;
            told.push(format!("{} {what}", kind.file));
        }
    }
    cluster.launch(0)?;
    cluster.ready(0)?;
    cluster.heal(3)?;
    serves(&mount)?;
    mount.stop()?;
    cluster.fsck()?;
    let more = format!("the others served everything: {}", told.join(", "));
    Ok(Measurement::count(KINDS.len(), "kinds", &more))
}

/// Damages a file of the first node, which is down, and starts it; leaves it down and its disk sound.
fn corrupt_and_restart(
    context: &Context,
    cluster: &mut Cluster,
    kind: &Kind,
    flips: Flips,
    mount: &Mount,
) -> Result<String> {
    let path = cluster.data(0).join(kind.file);
    let good = context.scratch.join("good");
    context.bash("copy", COPY, &[&path, &good], COPY_LIMIT)?;
    let flipped = kind.damage(cluster.data(0), flips)?;
    if flipped == 0 && kind.says.is_empty() {
        return Ok("holds nothing".into());
    }
    ensure!(flipped > 0, "nothing to flip");
    let log = fresh_log(&context.scratch, "node-1");
    cluster.launch(0)?;
    let started = cluster.ready(0);
    serves(mount)?;
    // The kernel keeps nothing of what a fresh mount reads.
    let fresh = cluster.mount("fresh")?;
    serves(&fresh)?;
    fresh.stop()?;
    let what = match started {
        Ok(()) => {
            // What it serves is whole. What is not was given up for good, and comes to it anew from the others.
            kind.await_named(&log)?;
            kill_unread(cluster, mount)?;
            "serves the rest"
        }
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(text.contains("ended (exit status: 1)"), "{text}");
            kind.named(&log)?;
            // It promised nothing in this start, so what it had is not older than what others know of it.
            context.bash("copy", COPY, &[&good, &path], COPY_LIMIT)?;
            "refuses to start"
        }
    };
    Ok(format!("({flipped} bits) {what}"))
}

/// Kills the first node such that its next start reads the victim: a start reads what came since the last checkpoint.
fn kill_unread(cluster: &mut Cluster, mount: &Mount) -> Result<()> {
    let written = || std::fs::metadata(cluster.data(0).join("state.redb"))?.modified();
    // A master that has yet to hear of a lost replica says that all is well.
    std::thread::sleep(HEARTBEAT_WAIT);
    cluster.heal(3)?;
    // One follower of three may be spared for a while. Without the second node, the first has whatever is acknowledged.
    cluster.signal(1, Signal::SIGSTOP)?;
    let started = Instant::now();
    loop {
        let before = written()?;
        write(&mount.point, VICTIM)?;
        cluster.signal(0, Signal::SIGSTOP)?;
        if written()? == before {
            break;
        }
        cluster.signal(0, Signal::SIGCONT)?;
        ensure!(started.elapsed() < COPY_LIMIT, "checkpoints never pause");
    }
    cluster.kill(0)?;
    cluster.signal(1, Signal::SIGCONT)
}

/// Everything is as it was written, and more can be.
fn serves(mount: &Mount) -> Result<()> {
    for number in 0..FILES {
        let found = std::fs::read(mount.point.join(format!("file-{number}")))?;
        ensure!(found == bytes(number), "file {number} has wrong bytes");
    }
    let written = std::fs::File::create(mount.point.join("written"))?;
    written.write_all_at(b"while one disk lies", 0)?;
    Ok(written.sync_all()?)
}
