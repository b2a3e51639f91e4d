//! A rolling upgrade from a release, with its volumes, snapshots, clones, tokens and sealed blocks in use.
//!
//! Each volume has a twin on the local disk, which gets the same changes and is the expected content.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};
use serde_json::Value;

use super::traffic::{Totals, Traffic, finish};
use super::{NEW_LEVEL, split, with_logs, with_open_files};
use crate::cases::cluster::{Cluster, Options, Status};
use crate::cases::mount::Mount;
use crate::cases::tree::content;
use crate::cases::{Context, Measurement, Requires, TestCase};

/// Run by `cargo xtask nightly upgrade`, which supplies the old binary.
pub(crate) const VOLUMES: TestCase = TestCase {
    id: "upgrade-volumes",
    title: "volumes, snapshots, a clone, deferred metadata, tokens and sealed blocks stay in use through an upgrade",
    requires: Requires::Mount,
    packages: &["fuse3"],
    limit: Duration::from_secs(30 * 60),
    run: |context| with_logs(context, run(context)),
};

/// The smallest cluster that seals.
const NODES: usize = 4;
const LIMIT: Duration = Duration::from_secs(180);
const CHUNK: u64 = 1 << 20;
/// The length of the file `data/large` in each volume.
const LARGE_CHUNKS: u64 = 3;
/// `copy` is a clone of `app@before`, `cold` is sealed, and `office` defers its metadata.
const NAMES: [&str; 4] = ["app", "copy", "cold", "office"];

/// Changes `data` below `root`: overwrites a part of a chunk, and adds, renames and removes small files.
fn change(root: &Path, round: u64) -> Result<()> {
    let data = root.join("data");
    let large = File::options().write(true).open(data.join("large"))?;
    let offset = round % LARGE_CHUNKS * CHUNK + round * 3000;
    large.write_all_at(&content(round, 5000), offset)?;
    let new = data.join(format!("round-{round}"));
    fs::create_dir(&new)?;
    for number in 0..10 {
        fs::write(new.join(number.to_string()), content(round, 1000 * number))?;
    }
    fs::rename(new.join("9"), data.join("latest"))?;
    fs::remove_file(new.join("1"))?;
    Ok(large.sync_all()?)
}

fn fill(root: &Path) -> Result<()> {
    fs::create_dir(root.join("data"))?;
    fs::write(root.join("data/large"), content(0, LARGE_CHUNKS * CHUNK))?;
    change(root, 1)
}

/// Whether the cluster is healthy, and all of `cold` is sealed with all its shards.
fn is_sealed(status: &Status) -> bool {
    status.health == "ok"
        && status.nodes.len() == NODES
        && status.erasure.is_some_and(|it| {
            it.blocks >= LARGE_CHUNKS
                && it.degraded_blocks + it.lost_blocks + it.unreported_regions == 0
        })
}

/// The cluster, and what it is expected to hold.
struct Upgrade<'a> {
    context: &'a Context,
    cluster: Cluster,
    released: &'a Path,
    /// The link through which the old mounts were started, and which `polyfs reload` follows.
    installed: PathBuf,
    old_level: u16,
    /// Numbers the changes.
    round: u64,
    /// The volume and the name of each snapshot.
    snapshots: Vec<(&'static str, String)>,
}

/// The release's mounts.
struct OldMounts {
    /// In the order of [`NAMES`]. `copy` is mounted with a token.
    volumes: Vec<Mount>,
    /// Of `app@before`.
    snapshot: Mount,
    /// Of `app`, with a read-only token.
    reader: Mount,
}

impl<'a> Upgrade<'a> {
    fn start(context: &'a Context) -> Result<Self> {
        let released = context.old_binary.as_deref();
        let released = released.context("no old binary was given")?;
        let installed = context.directory("bin")?.join("polyfs");
        symlink(released, &installed)?;
        let options = Options {
            secure: true,
            waypoint_state: true,
            start_limit: LIMIT,
            ..Options::default()
        };
        let mut cluster = Cluster::new(&installed, &context.scratch, options)?;
        cluster.add(NODES)?;
        cluster.heal(NODES)?;
        Ok(Self {
            old_level: cluster.await_level_above(0)?,
            context,
            cluster,
            released,
            installed,
            round: 1,
            snapshots: Vec::new(),
        })
    }

    fn admin(&self, command: &str) -> Result<()> {
        let words = Vec::from_iter(command.split(' '));
        self.cluster.ask(&words, LIMIT).map(drop)
    }

    /// Fails unless the command exits with 1 and names `cause`.
    fn expect_refusal(&self, words: &[&str], cause: &str) -> Result<()> {
        let finished = process::run(&mut self.cluster.command(words), LIMIT, Echo::Hide)?;
        let code = finished.status.and_then(|status| status.code());
        ensure!(
            code == Some(1) && finished.text.contains(cause),
            "{words:?} was not refused with {cause:?}; exit code {code:?}:\n{}",
            finished.tail()
        );
        Ok(())
    }

    fn expect_no_mount(&self, arguments: &[&str], cause: &str) -> Result<()> {
        let point = self.context.directory("refused")?.display().to_string();
        self.expect_refusal(&[&["mount", &point], arguments].concat(), cause)
    }

    fn token_file(&self, name: &str) -> String {
        format!("{}/{name}.token", self.context.scratch.display())
    }

    /// Returns the token's ID.
    fn create_token(&self, name: &str, arguments: &[&str]) -> Result<String> {
        let mut command = self.cluster.command(&["token", "create", "--json"]);
        let output = command.args(arguments).output()?;
        let created: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        let field = |key| created[key].as_str().context("the token is incomplete");
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        writeln!(options.open(self.token_file(name))?, "{}", field("token")?)?;
        field("id").map(str::to_owned)
    }

    fn mount_with_token(&self, point: &str, token: &str) -> Result<Mount> {
        let arguments = ["--token-file", &self.token_file(token)];
        self.cluster.mount_with(point, &arguments)
    }

    fn twin(&self, name: &str) -> PathBuf {
        self.context.scratch.join("expected").join(name)
    }

    fn copy_twin(&self, from: &str, to: &str) -> Result<()> {
        let paths = [self.twin(from), self.twin(to)];
        let copied = self.context.bash("cp", r#"cp -r "$1" "$2""#, &paths, LIMIT);
        copied.map(drop)
    }

    fn compare(&self, name: &str, mount: &Mount) -> Result<()> {
        let paths = [self.twin(name).join("data"), mount.point.join("data")];
        self.context
            .bash("diff", r#"diff -r "$1" "$2""#, &paths, LIMIT)
            .with_context(|| format!("{name} at {}", mount.point.display()))
            .map(drop)
    }

    /// Compares a volume or `VOLUME@SNAPSHOT` through a mount that has nothing cached.
    fn compare_fresh(&self, name: &str) -> Result<()> {
        let arguments = match name.split_once('@') {
            Some((volume, snapshot)) => vec!["--volume", volume, "--snapshot", snapshot],
            None => vec!["--volume", name],
        };
        let mount = self.cluster.mount_with("fresh", &arguments)?;
        self.compare(name, &mount)?;
        mount.stop().map(drop)
    }

    fn snapshot(&mut self, volume: &'static str, name: &str) -> Result<()> {
        self.admin(&format!("snapshot create {volume} {name}"))?;
        self.snapshots.push((volume, name.to_owned()));
        self.copy_twin(volume, &format!("{volume}@{name}"))
    }

    /// Gives each volume a change of its own. `mounts` is in the order of [`NAMES`].
    fn change_all(&mut self, mounts: &[Mount]) -> Result<()> {
        for (name, mount) in NAMES.iter().zip(mounts) {
            self.round += 1;
            change(&mount.point, self.round).with_context(|| format!("changing {name}"))?;
            change(&self.twin(name), self.round)?;
        }
        Ok(())
    }

    fn create_volume(&self, name: &str, options: &str) -> Result<Mount> {
        self.admin(&format!("volume create {name} {options}"))?;
        let point = format!("old-{name}");
        let mount = self.cluster.mount_with(&point, &["--volume", name])?;
        fill(&mount.point)?;
        fill(&self.context.directory(&format!("expected/{name}"))?)?;
        Ok(mount)
    }

    /// Has the release create everything.
    fn populate(&mut self) -> Result<OldMounts> {
        let cold = self.create_volume("cold", "--erasure-after 1s")?;
        let office = self.create_volume("office", "--metadata deferred")?;
        let app = self.create_volume("app", "--size 1GiB")?;
        self.snapshot("app", "before")?;
        self.admin("volume clone app@before copy")?;
        self.copy_twin("app", "copy")?;
        self.create_token("writer", &["copy"])?;
        self.create_token("reader", &["app", "--read-only"])?;
        let withdrawn = self.create_token("withdrawn", &["app"])?;
        self.admin(&format!("token revoke {withdrawn}"))?;
        self.cluster.reach("`cold` is sealed", LIMIT, is_sealed)?;
        self.snapshot("cold", "sealed")?;
        let before = ["--volume", "app", "--snapshot", "before"];
        Ok(OldMounts {
            volumes: vec![
                app,
                self.mount_with_token("old-copy", "writer")?,
                cold,
                office,
            ],
            snapshot: self.cluster.mount_with("old-before", &before)?,
            reader: self.mount_with_token("old-reader", "reader")?,
        })
    }

    fn compare_old(&self, old: &OldMounts) -> Result<()> {
        for (name, mount) in NAMES.iter().zip(&old.volumes) {
            self.compare(name, mount)?;
        }
        self.compare("app@before", &old.snapshot)?;
        self.compare("app", &old.reader)?;
        let written = fs::write(old.reader.point.join("new"), "x").map_err(|it| it.kind());
        ensure!(
            written == Err(ErrorKind::ReadOnlyFilesystem),
            "a write with the read-only token returned {written:?}"
        );
        Ok(())
    }

    fn expect_old_level(&self, holder: &str) -> Result<()> {
        let is_old = |status: &Status| status.level() == Some(self.old_level);
        let what = format!("the level is held back by {holder}");
        self.cluster.stays(&what, is_old)
    }

    /// Restarts a node with the cluster's current binary.
    fn restart(&mut self, node: usize) -> Result<()> {
        self.cluster.restart(node)?;
        let healthy = self.cluster.reach("the cluster is whole", LIMIT, is_sealed);
        healthy.map(drop)
    }

    fn upgrade_node(&mut self, node: usize, old: &OldMounts, traffic: &[Traffic]) -> Result<()> {
        let stage = || traffic.iter().try_for_each(Traffic::run_stage);
        self.cluster.stop(node)?;
        stage()?;
        self.compare_fresh("cold@sealed")?;
        self.change_all(&old.volumes)?;
        self.restart(node)?;
        // Old and new replicas must keep the same old pages, and split them in the same way.
        self.snapshot(NAMES[node], &format!("node-{node}"))?;
        if node == 1 {
            split(&self.cluster, "4MiB")?;
        }
        self.change_all(&old.volumes)?;
        stage()?;
        self.compare_old(old)
    }

    fn upgrade_nodes(&mut self, old: &OldMounts, traffic: &[Traffic]) -> Result<()> {
        self.cluster.restart_waypoint(&[])?;
        for node in 0..NODES {
            self.upgrade_node(node, old, traffic)
                .with_context(|| format!("upgrading node {}", node + 1))?;
        }
        self.expect_old_level("the old mounts")
    }

    /// Removes what holds the level back, one cause at a time. Returns the new level.
    fn raise_level(&mut self, old: &OldMounts, traffic: &[Traffic]) -> Result<u16> {
        self.cluster.set_binary(self.released);
        self.restart(0).context("downgrading a node")?;
        self.cluster.set_binary(&self.context.binary);
        fs::remove_file(&self.installed)?;
        symlink(&self.context.binary, &self.installed)?;
        for mount in old.volumes.iter().chain([&old.snapshot, &old.reader]) {
            let mut command = process::command(&self.installed);
            command.arg("reload").arg(&mount.point);
            process::check("polyfs reload", &mut command, LIMIT)?;
        }
        self.expect_old_level("an old node")?;
        let level = self.old_level.to_string();
        let flag = ["--max-feature-level", &level];
        self.cluster.set_arguments(0, &flag);
        self.restart(0)?;
        self.expect_old_level(flag[0])?;
        self.cluster.set_arguments(0, &[]);
        self.restart(0)?;
        let new_level = self.cluster.await_level_above(NEW_LEVEL - 1)?;
        self.change_all(&old.volumes)?;
        traffic.iter().try_for_each(Traffic::run_stage)?;
        Ok(new_level)
    }

    /// Makes `office` exclusive while its mount from before the upgrade is the writer.
    fn use_exclusive_volumes(&mut self, mut old: OldMounts) -> Result<()> {
        self.admin("volume create db --exclusive")?;
        self.admin("volume set office --exclusive")?;
        let second = ["--volume", "office", "--wait", "1s"];
        self.expect_no_mount(&second, "mounted for writing")?;
        self.change_all(&old.volumes)?;
        self.compare_old(&old)?;
        old.volumes.pop().context("no mount of `office`")?.stop()?;
        let successor = self.cluster.mount_with("successor", &second[..2])?;
        old.volumes.push(successor);
        self.change_all(&old.volumes)?;
        let mut mounts = old.volumes.into_iter().chain([old.snapshot, old.reader]);
        mounts.try_for_each(|mount| mount.stop().map(drop))
    }

    /// Checks everything after a crash, which replays the entries of both builds and both levels.
    fn verify_after_crash(&mut self) -> Result<()> {
        self.cluster.kill_all()?;
        self.cluster.start_again()?;
        self.cluster
            .reach("the cluster is whole", LIMIT, is_sealed)?;
        NAMES.iter().try_for_each(|name| self.compare_fresh(name))?;
        for (volume, name) in &self.snapshots {
            self.compare_fresh(&format!("{volume}@{name}"))?;
        }
        let mount = self.mount_with_token("fresh", "writer")?;
        self.compare("copy", &mount)?;
        mount.stop()?;
        let token = ["--token-file", &self.token_file("withdrawn")];
        self.expect_no_mount(&token, "revoked")?;
        self.cluster.fsck()?;
        let (_, scrub) = self.cluster.scrub()?;
        ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
        let level = self.cluster.status()?.level();
        self.cluster.set_binary(self.released);
        let old_mount = if level == Some(self.old_level) {
            self.compare_fresh("app")
        } else {
            self.expect_no_mount(&["--volume", "app", "--wait", "5s"], "level")
        };
        old_mount.context("the release's mount at the new level")
    }
}

fn run(context: &Context) -> Result<Measurement> {
    let mut upgrade = Upgrade::start(context)?;
    let old = upgrade.populate().context("before the upgrade")?;
    upgrade.cluster.set_binary(&context.binary);
    let copy = upgrade.mount_with_token("new-copy", "writer")?;
    let office = ["--volume", "office"];
    let office = upgrade.cluster.mount_with("new-office", &office)?;
    upgrade.expect_old_level("the whole cluster")?;

    let (old_copy, old_office) = (&old.volumes[1].point, &old.volumes[3].point);
    let (mut totals, mut new_level) = (Totals::default(), 0);
    with_open_files(old_copy, &copy.point, || {
        let traffic = vec![
            Traffic::start(context, "by-new", &copy.point, old_copy)?,
            Traffic::start(context, "by-old", old_office, &office.point)?,
        ];
        let upgraded = upgrade.upgrade_nodes(&old, &traffic).and_then(|()| {
            let raised = upgrade.raise_level(&old, &traffic);
            new_level = raised.context("raising the level")?;
            Ok(())
        });
        finish(traffic, upgraded, &mut totals)
    })?;
    upgrade.compare("copy", &copy)?;
    upgrade.compare("office", &office)?;
    copy.stop()?;
    office.stop()?;
    upgrade
        .use_exclusive_volumes(old)
        .context("exclusive volumes")?;
    upgrade.verify_after_crash().context("after the upgrade")?;
    let more = format!(
        "{} files, {} snapshots, no failed call; longest fsync {:.1?}; level {} to {new_level}; fsck and scrub clean",
        totals.files,
        upgrade.snapshots.len(),
        totals.longest_sync,
        upgrade.old_level
    );
    Ok(Measurement::count(
        usize::try_from(totals.syncs)?,
        "fsyncs",
        &more,
    ))
}
