//! Data that older releases wrote must open. `xtask/fixtures` describes the data and how it was made.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes as process;

use super::cluster::{Cluster, Options, free_address};
use super::mount::Mount;
use super::{Context, Measurement, Requires, TestCase};

const FIXTURE: &str = "xtask/fixtures/433727f.tar.xz";
const CONTENTS: &str = "xtask/fixtures/contents.sh";
const MORE_CONTENTS: &str = "xtask/fixtures/more-contents.sh";
const SMALL_CONTENTS: &str = "xtask/fixtures/small-contents.sh";
const CLUSTER_FIXTURE: &str = "xtask/fixtures/b6a809c.tar.xz";
const ENCRYPTED_FIXTURE: &str = "xtask/fixtures/09f5de6-encrypted.tar.xz";
const LAGGING_FIXTURE: &str = "xtask/fixtures/09f5de6-lagging.tar.xz";
/// The levels of its clusters.
const LAGGING_LEVELS: [u16; 5] = [3, 4, 5, 8, 9];
const CLUSTER_LEVEL: u16 = 2;
const LIMIT: Duration = Duration::from_secs(120);
const XATTRS: &str = r#"export LC_ALL=C; cd "$1"; find . -print0 | sort -z | xargs -0 getfattr -h -d
    find . -type b,c -exec stat -c '%n %t:%T' {} + | sort"#;

/// A single node from before regions could split.
pub(crate) const OLD: TestCase = TestCase {
    id: "old-format",
    title: "a data directory that an older version left when it was killed is readable, writable and consistent",
    requires: Requires::Mount,
    packages: &["attr", "fuse3", "xz-utils"],
    limit: Duration::from_secs(300),
    run: |context| single(context, FIXTURE, ["settled", "logged", "new"]),
};

/// An encrypted node of release 0.4.0.
pub(crate) const ENCRYPTED: TestCase = TestCase {
    id: "released-encrypted",
    title: "an encrypted data directory that release 09f5de6 left when it was killed opens whole",
    run: |context| {
        single(
            context,
            ENCRYPTED_FIXTURE,
            ["small-settled", "small-logged", "new"],
        )
    },
    ..OLD
};

/// Clusters below level 10, in each of which this build applies the entries that two replicas already have.
pub(crate) const LAGGING: TestCase = TestCase {
    id: "released-lagging",
    title: "a follower applies old entries exactly as its leader's release did",
    limit: Duration::from_secs(600),
    run: lagging,
    ..OLD
};

/// Three nodes and a waypoint of the first release.
pub(crate) const RELEASED: TestCase = TestCase {
    id: "released-format",
    title: "a cluster that release b6a809c left when it was killed opens whole, and its feature level rises",
    run: released,
    ..OLD
};

/// Writes one part of the fixtures' contents to the directory `part` in `root`.
pub(super) fn write_part(context: &Context, root: &Path, part: &str) -> Result<()> {
    let mut command = process::command("bash");
    let script = match part {
        "more" => MORE_CONTENTS,
        "small-settled" | "small-logged" => SMALL_CONTENTS,
        _ => CONTENTS,
    };
    command.arg(context.root.join(script)).arg(root).arg(part);
    process::check(script, &mut command, LIMIT).map(drop)
}

/// Compares two copies of a part, with their extended attributes.
pub(super) fn compare(context: &Context, expected: &Path, found: &Path) -> Result<usize> {
    let lines = context.compare(expected, found, LIMIT)?;
    let xattrs = |tree| context.bash("getfattr", XATTRS, &[tree], LIMIT);
    let (expected, found) = (xattrs(expected)?, xattrs(found)?);
    ensure!(
        expected.contains("user.part") && found == expected,
        "extended attributes are\n{found}\ninstead of\n{expected}"
    );
    Ok(lines)
}

/// Opens the directory of `polyfs up`, and adds the last part.
fn single(context: &Context, fixture: &str, parts: [&str; 3]) -> Result<Measurement> {
    let (data, expected) = (context.directory("data")?, context.directory("expected")?);
    let arguments = [&context.root.join(fixture), &data];
    context.bash("unpacking", r#"tar -xJf "$1" -C "$2""#, &arguments, LIMIT)?;
    for part in parts {
        write_part(context, &expected, part)?;
    }
    let (point, mut lines) = (context.scratch.join("mnt"), 0);
    // The second start finds what the first has made of it.
    for start in 1..=2 {
        let waypoint = free_address()?;
        // The node listens at the port after it.
        free_address()?;
        let mut command = process::command(&context.binary);
        command.arg("up").arg(&point).arg("--data").arg(&data);
        command.args(["--listen", &waypoint]);
        if data.join("disk-key").exists() {
            command.arg("--disk-key-file").arg(data.join("disk-key"));
        }
        let mount = Mount::start("polyfs up", &mut command, &point, &context.scratch)?;
        if start == 1 {
            write_part(context, &point, "new")?;
        }
        for part in parts {
            lines += compare(context, &expected.join(part), &point.join(part))
                .with_context(|| format!("the part `{part}` in start {start}"))?;
        }
        let mut command = process::command(&context.binary);
        command.args(["fsck", "--waypoint", &waypoint]);
        process::check("fsck", &mut command, LIMIT)?;
        mount.stop()?;
    }
    let more = "compared in two starts; fsck clean";
    Ok(Measurement::count(lines, "entries and checksums", more))
}

fn lagging(context: &Context) -> Result<Measurement> {
    let archive = context.root.join(LAGGING_FIXTURE);
    context.bash("unpacking", r#"tar -xJf "$1""#, &[archive], LIMIT)?;
    let (expected, parts) = (context.directory("expected")?, ["small-logged", "settled"]);
    for part in parts {
        write_part(context, &expected, part)?;
    }
    let check = |level: u16| {
        let home = context.scratch.join(format!("level-{level}"));
        let cluster = Cluster::whole(&context.binary, &home, 3)?;
        let mount = cluster.mount("mnt")?;
        let compare_part = |part| compare(context, &expected.join(part), &mount.point.join(part));
        let lines: usize = parts.into_iter().map(compare_part).sum::<Result<_>>()?;
        mount.stop()?;
        cluster.fsck()?;
        let (_, scrub) = cluster.scrub()?;
        ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
        Ok(lines)
    };
    let all = LAGGING_LEVELS.map(|it| check(it).with_context(|| format!("level {it}")));
    let lines = all.into_iter().sum::<Result<_>>()?;
    let more = "equal replicas at each level; fsck clean";
    Ok(Measurement::count(lines, "entries and checksums", more))
}

fn released(context: &Context) -> Result<Measurement> {
    let archive = context.root.join(CLUSTER_FIXTURE);
    context.bash("unpacking", r#"tar -xJf "$1""#, &[archive], LIMIT)?;
    let expected = context.directory("expected")?;
    let parts = ["settled", "more", "logged", "new"];
    for part in parts {
        write_part(context, &expected, part)?;
    }
    let options = Options {
        waypoint_state: true,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, &context.scratch, options)?;
    cluster.add(3)?;
    cluster.heal(3)?;
    let setting = cluster.ask(&["settings", "get", "region_size"], LIMIT)?;
    ensure!(setting.contains("512"), "region_size is now {setting}");

    let mount = cluster.mount("mnt")?;
    let compare_part = |part: &str| {
        compare(
            context,
            &expected.join(part),
            &context.scratch.join("mnt").join(part),
        )
        .with_context(|| format!("the part `{part}`"))
    };
    compare_part("logged")?;
    let live = mount.point.join("live");
    // Granted once the session of the killed mount has expired.
    File::open(live.join("locked"))?.lock()?;
    let copies = (0..8).filter(|number| live.join(format!("{number}/moving")).is_dir());
    ensure!(copies.count() == 1, "the interrupted rename was not atomic");
    let level = cluster.await_level_above(CLUSTER_LEVEL)?;
    std::fs::remove_dir_all(live)?;
    write_part(context, &mount.point, "new")?;
    mount.stop()?;

    cluster.kill_all()?;
    cluster.start_again()?;
    cluster.heal(3)?;
    let mount = cluster.mount("mnt")?;
    let lines = parts.into_iter().map(compare_part).sum::<Result<_>>()?;
    mount.stop()?;
    cluster.fsck()?;
    let (_, scrub) = cluster.scrub()?;
    ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
    let more = format!("level {CLUSTER_LEVEL} to {level}; fsck and scrub clean");
    Ok(Measurement::count(lines, "entries and checksums", &more))
}
