//! Acceptance tests for a lost quorum: `polyfs salvage` and `polyfs recover`.

use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes::{self as process, Echo};

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(120);
const PACKAGES: &[&str] = &["fuse3", "python3"];

pub(super) const ONE_SURVIVOR: TestCase = TestCase {
    id: "recover",
    title: "two of three disks are lost: salvage gives equal checksums, recover serves again, old members are fenced",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(600),
    run: one_survivor,
};

pub(super) const TWO_SURVIVORS: TestCase = TestCase {
    id: "recover-reports",
    title: "three of five disks are lost: the survivors recover separately, from each other's reports",
    run: two_survivors,
    ..ONE_SURVIVOR
};

const TREE: &str = r#"mkdir -p source/a/b source/empty; cd source
head -c 3500000 /dev/urandom > a/large
for i in $(seq 20); do mkdir d$i; head -c $((i * i * 300)) /dev/urandom > d$i/f; done
echo odd > $'a/new\nline'; : > nothing; mkfifo pipe
echo data | dd of=sparse bs=1 seek=5000000 status=none; truncate -s 9000000 sparse
ln a/large d1/hard; ln -s ../nowhere a/b/link
chown -h 12:34 d2/f a/b/link d3; chmod 4751 d2/f; chmod 500 d3
touch -d '2001-02-03 04:05:06.789' d4/f d4
cp -a . "$1/tree"
python3 -c 'import os, sys; os.setxattr(sys.argv[1], "user.k", b"v")' "$1/tree/a/large"
find "$1/tree" -type f -exec sync {} +"#;

const SALVAGE_READ_ONLY: &str = r#"mkdir frozen
unshare -m sh -ec 'mount -o bind,ro n3 frozen; "$0" salvage --data frozen --to out' "$1"
[ "$(ls -A out)" = default ]; cd out/default/tree
[ "$(stat -c %b sparse)" -lt 2000 ]; [ a/large -ef d1/hard ]
python3 -c 'import os; assert os.getxattr("a/large", "user.k") == b"v"'"#;

/// Runs polyfs in the work directory without a terminal; it must exit with `code` and print `text`.
fn expect(context: &Context, arguments: &str, code: i32, text: &str) -> Result<()> {
    let mut command = process::command(&context.binary);
    command
        .args(arguments.split(' '))
        .current_dir(&context.scratch);
    let done = process::run(
        command.stdin(std::process::Stdio::null()),
        LIMIT,
        Echo::Hide,
    )?;
    ensure!(
        done.status.and_then(|status| status.code()) == Some(code) && done.text.contains(text),
        "polyfs {arguments} should exit with {code} and print {text:?}: {:?}\n{}",
        done.status,
        done.tail()
    );
    Ok(())
}

/// Kills `lost` nodes, then writes the tree. The others are a bare quorum, so each of them has all of it.
fn fill(context: &Context, cluster: &mut Cluster, lost: usize) -> Result<()> {
    (0..lost).try_for_each(|index| cluster.kill(index))?;
    let mount = cluster.mount("m")?;
    context.bash("writing the tree", TREE, &[&mount.point], LIMIT)?;
    mount.stop().map(drop)
}

fn start(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.launch(index)?;
    cluster.ready(index)
}

/// The cluster serves the tree and takes writes to old files; returns the number of compared lines.
fn check(context: &Context, cluster: &Cluster) -> Result<usize> {
    cluster.until("it serves", |status| status.health != "unavailable")?;
    let mount = cluster.mount("m")?;
    let (source, tree) = (context.scratch.join("source"), mount.point.join("tree"));
    let append = r#"for f in "$1/a/large" "$2/a/large"; do echo more >> "$f"; sync "$f"; touch -d @9 "$f"; done"#;
    context.bash("appending", append, &[&source, &tree], LIMIT)?;
    let lines = context.compare(&source, &tree, LIMIT)?;
    mount.stop()?;
    cluster.fsck()?;
    Ok(lines)
}

fn one_survivor(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    fill(context, &mut cluster, 1)?;
    expect(context, "salvage --data n3 --to out", 1, "in use")?;
    expect(context, "recover --data n1 --yes", 1, "still running")?;
    cluster.kill(1)?;
    cluster.until("status points to recover", |status| {
        status.why.iter().any(|why| why.contains("polyfs recover"))
    })?;
    cluster.kill(2)?;

    let stamps = || {
        context.bash(
            "stat",
            r#"stat -c '%n %s %y %z' "$1" "$1"/*"#,
            &["n3"],
            LIMIT,
        )
    };
    let before = stamps()?;
    context.bash("salvage", SALVAGE_READ_ONLY, &[&context.binary], LIMIT)?;
    context.compare(
        &context.scratch.join("source"),
        &context.scratch.join("out/default/tree"),
        LIMIT,
    )?;
    expect(context, "salvage --data n3 --to out", 1, "not empty")?;
    expect(context, "salvage --data n3 --to n3/out", 2, "inside")?;
    expect(
        context,
        "recover --data n2 n3 --yes",
        1,
        "nothing to recover",
    )?;
    expect(context, "recover --data n3 --dry-run", 0, "may be lost")?;
    expect(context, "recover --data n3", 1, "--yes")?;
    ensure!(stamps()? == before, "the data directory was changed");

    expect(context, "recover --data n3 --yes", 0, "Recovered")?;
    expect(context, "recover --data n3 --yes", 1, "nothing to recover")?;
    expect(
        context,
        "salvage --data n2 n3 --to mixed",
        1,
        "different clusters",
    )?;
    start(&mut cluster, 2)?;
    check(context, &cluster)?;

    // The old quorum returns together. One member learns of the recovery from the survivor alone.
    let old = |index: usize| {
        format!(
            "node --data n{} --listen {}",
            index + 1,
            cluster.address(index)
        )
    };
    let (first, second) = (
        old(0),
        format!("{} --waypoint {}", old(1), cluster.waypoint),
    );
    std::thread::scope(|scope| {
        let other = scope.spawn(|| expect(context, &first, 1, "fenced out"));
        expect(context, &second, 1, "fenced out").and(other.join().expect("it does not panic"))
    })?;
    for index in 0..2 {
        ensure!(
            cluster.data(index).join("fenced").exists(),
            "the fence is not durable"
        );
        std::fs::remove_dir_all(cluster.data(index))?;
        start(&mut cluster, index)?;
    }
    cluster.heal(3)?;
    cluster.kill(2)?;
    Ok(Measurement::count(
        check(context, &cluster)?,
        "lines",
        "equal after salvage, after recover, and on the new nodes alone",
    ))
}

fn two_survivors(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 5)?;
    expect(
        context,
        &format!("settings set replicas 5 --waypoint {}", cluster.waypoint),
        0,
        "",
    )?;
    cluster.until("every node has every group", |status| {
        status.health == "ok" && status.nodes.iter().all(|node| node.replicas == 5)
    })?;
    fill(context, &mut cluster, 2)?;
    (2..5).try_for_each(|index| cluster.kill(index))?;
    // n1 missed the whole tree.
    expect(context, "recover --data n1 --export a", 0, "Wrote")?;
    expect(context, "recover --data n5 --export b", 0, "Wrote")?;
    expect(
        context,
        "recover --data n1 --reports b --yes",
        1,
        "no report is of",
    )?;
    expect(
        context,
        "recover --data n1 --reports a b --yes",
        0,
        "Recovered",
    )?;
    expect(
        context,
        "recover --data n1 --reports a b --yes",
        1,
        "already recovered",
    )?;
    expect(
        context,
        "recover --data n5 --reports b a --yes",
        0,
        "Recovered",
    )?;
    std::fs::remove_dir_all(cluster.data(1))?;
    [0, 4, 1]
        .into_iter()
        .try_for_each(|index| start(&mut cluster, index))?;
    expect(
        context,
        &format!("settings set replicas 3 --waypoint {}", cluster.waypoint),
        0,
        "",
    )?;
    cluster.heal(3)?;
    cluster.kill(4)?;
    Ok(Measurement::count(
        check(context, &cluster)?,
        "lines",
        "equal on the stale survivor and a new node",
    ))
}
