//! Secrets, tokens, migration and rotation on real clusters, and the cost of TLS.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};
use serde_json::Value;

use super::cluster::{Cluster, Options};
use super::load::Load;
use super::shaper::{Shape, Shaper};
use super::{Context, Measurement, Requires, TestCase, up};

const LIMIT: Duration = Duration::from_secs(60);
/// A refusal is immediate. This allows for a busy machine.
const REFUSAL_LIMIT: Duration = Duration::from_secs(15);
/// Processes reread their secret file every second.
const RELOAD: Duration = Duration::from_secs(3);
const NODES: usize = 3;
const ALLOW: &str = "--allow-plaintext";

const fn test_case(
    id: &'static str,
    title: &'static str,
    run: fn(&Context) -> Result<Measurement>,
) -> TestCase {
    TestCase {
        id,
        title,
        requires: Requires::Mount,
        packages: up::PACKAGES,
        limit: Duration::from_secs(600),
        run,
    }
}

pub(super) const SECRET: TestCase = test_case(
    "tls-secret",
    "a missing or wrong secret is refused with its cause, and a silent connection is closed",
    secret,
);
pub(super) const TOKENS: TestCase = test_case(
    "tls-tokens",
    "a token mounts only its volume, in its access mode, until it is revoked",
    tokens,
);
pub(super) const CAPTURE: TestCase = test_case(
    "tls-capture",
    "captured traffic holds file names and content only without a secret, and logs never hold the secret",
    capture,
);
pub(super) const MIGRATION: TestCase = test_case(
    "tls-migration",
    "a plaintext cluster migrates to a secret under load, and no call fails",
    migration,
);
pub(super) const ROTATION: TestCase = test_case(
    "tls-rotation",
    "the secret is rotated under load without a restart, and no call fails",
    rotation,
);
pub(super) const COST: TestCase = test_case(
    "tls-cost",
    "the cost of TLS (target: 10% on small operations, 20% on bulk transfers)",
    cost,
);

fn polyfs(context: &Context, arguments: &[&str]) -> Command {
    let mut command = process::command(&context.binary);
    command.args(arguments).current_dir(&context.scratch);
    command
}

/// The standard output of a command that must succeed.
fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn json(cluster: &Cluster, arguments: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&stdout(
        cluster.command(arguments).arg("--json"),
    )?)?)
}

fn new_secret(context: &Context) -> Result<String> {
    stdout(&mut polyfs(context, &["secret", "new"]))
}

fn secret_of(cluster: &Cluster) -> Result<(PathBuf, String)> {
    let file = cluster.secret_file().context("the cluster has no secret")?;
    Ok((file.to_owned(), fs::read_to_string(file)?.trim().to_owned()))
}

fn save(context: &Context, name: &str, content: &str) -> Result<String> {
    let path = context.scratch.join(name);
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

/// Requires that a command fails promptly, and names `cause` in its error.
fn refused(command: &mut Command, cause: &str) -> Result<()> {
    let finished = process::run(command, REFUSAL_LIMIT, Echo::Hide)?;
    let code = finished.status.and_then(|status| status.code());
    ensure!(
        matches!(code, Some(1 | 2)) && finished.text.contains(cause),
        "{command:?} should fail with {cause:?}; it exited with {code:?}:\n{}",
        finished.tail()
    );
    Ok(())
}

fn single_node(context: &Context) -> Result<Cluster> {
    let options = Options {
        secure: true,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, &context.scratch, options)?;
    cluster.add(1)?;
    cluster.until("the node serves", |status| status.health == "degraded")?;
    Ok(cluster)
}

fn secret(context: &Context) -> Result<Measurement> {
    let mut cluster = single_node(context)?;
    let (waypoint, node) = (cluster.waypoint.as_str(), cluster.address(0));
    let silent = [TcpStream::connect(waypoint)?, TcpStream::connect(node)?];
    let wrong = save(context, "wrong", &new_secret(context)?)?;
    context.directory("mnt")?;
    let listen = super::cluster::free_address()?;
    let commands: [&[&str]; 5] = [
        &["status", "--waypoint", waypoint],
        &["fsck", "--node", node],
        &["mount", "mnt", "--waypoint", waypoint, "--wait", "5min"],
        &["mount", "mnt", "--node", node, "--daemon"],
        &[
            "node",
            "--data",
            "new",
            "--listen",
            &listen,
            "--waypoint",
            waypoint,
        ],
    ];
    for words in commands {
        refused(&mut polyfs(context, words), "requires a secret")?;
        refused(
            polyfs(context, words).args(["--secret-file", &wrong]),
            "wrong secret",
        )?;
    }
    let status = || polyfs(context, commands[0]);
    refused(status().args(["--secret-file", "absent"]), "absent")?;
    let edited = save(
        context,
        "edited",
        &format!("\u{feff} {} \r\n\r\n", secret_of(&cluster)?.1),
    )?;
    stdout(status().env("POLYFS_SECRET_FILE", edited))?;
    let config = save(context, "polyfs.toml", "secret-file = \"edited\"\n")?;
    let text = stdout(status().args(["--config", &config]))?;
    ensure!(!text.contains("plaintext"), "{text}");
    for mut connection in silent {
        connection.set_read_timeout(Some(REFUSAL_LIMIT))?;
        let read = connection.read(&mut [0]);
        ensure!(matches!(read, Ok(0)), "a silent connection got {read:?}");
    }
    let refusals = commands.len() * 2;
    cluster.stop(0)?;
    let mut restart = polyfs(context, &["node", "--listen", cluster.address(0), "--data"]);
    refused(restart.arg(cluster.data(0)), "requires a secret")?;
    Ok(Measurement::count(refusals, "refusals", ""))
}

/// Root on a token's mount leaves nothing that root's mount of the volume would honour.
fn no_privileges(context: &Context, cluster: &Cluster, guest: &Path) -> Result<()> {
    let server = cluster.mount_with("server", &["--volume", "app"])?;
    let script = r#"
        cd "$1"
        for it in written truncated; do install -m 6755 /bin/true "$2/$it"; done
        echo x >>written && truncate -s 1 truncated || exit 1
        install -m 4755 /bin/true program 2>/dev/null && exit 1
        mknod -m 666 device c 1 3 2>/dev/null && exit 1
        mkdir shared && chmod 2775 shared && cmp program /bin/true || exit 1
        find "$2" ! -type d '(' -perm /6000 -o -type c ')'
    "#;
    let found = context.bash("privileges", script, &[guest, &server.point], LIMIT)?;
    ensure!(found.trim().is_empty(), "a token has stored {found}");
    server.stop().map(drop)
}

fn tokens(context: &Context) -> Result<Measurement> {
    let cluster = single_node(context)?;
    cluster.ask(&["volume", "create", "app"], LIMIT)?;
    refused(
        &mut cluster.command(&["token", "create", "absent"]),
        "no volume absent",
    )?;
    let created = json(&cluster, &["token", "create", "app"])?;
    let field = |name: &str| created[name].as_str().context("a field is missing");
    let writing = save(context, "rw.token", field("token")?)?;
    let reading = stdout(&mut cluster.command(&["token", "create", "app", "--read-only"]))?;
    let reading = save(context, "ro.token", &reading)?;

    let writer = cluster.mount_with("rw", &["--token-file", &writing])?;
    let reader = cluster.mount_with("ro", &["--token-file", &reading])?;
    let content = super::tree::content(1, 3 << 20);
    fs::create_dir(writer.point.join("dir"))?;
    fs::write(writer.point.join("dir/new"), &content)?;
    fs::rename(writer.point.join("dir/new"), writer.point.join("file"))?;
    ensure!(
        fs::read(reader.point.join("file"))? == content,
        "the content differs"
    );
    nix::sys::statvfs::statvfs(&reader.point)?;
    let written = fs::write(reader.point.join("file"), "x").map_err(|error| error.kind());
    ensure!(
        written == Err(ErrorKind::ReadOnlyFilesystem),
        "a read-only token got {written:?}"
    );

    no_privileges(context, &cluster, &writer.point)?;

    context.directory("mnt")?;
    let with_token = |words: &[&str]| {
        let mut command = polyfs(context, words);
        command.args(["--waypoint", &cluster.waypoint, "--token-file", &writing]);
        command
    };
    refused(
        &mut with_token(&["mount", "mnt", "--volume", "default"]),
        "is for volume app",
    )?;
    refused(
        &mut with_token(&["token", "create", "default"]),
        "--secret-file",
    )?;

    let started = Instant::now();
    cluster.ask(&["token", "revoke", field("id")?], LIMIT)?;
    let took = started.elapsed();
    ensure!(
        fs::read(writer.point.join("file")).is_err(),
        "a revoked token reads"
    );
    ensure!(
        fs::write(writer.point.join("late"), "x").is_err(),
        "a revoked token writes"
    );
    refused(&mut with_token(&["mount", "mnt"]), "revoked")?;
    let listed = json(&cluster, &["token", "list"])?;
    ensure!(
        listed[0]["read_only"] == true && listed[1].is_null(),
        "{listed}"
    );
    ensure!(
        fs::read(reader.point.join("file"))? == content,
        "the other token lost access"
    );
    writer.stop()?;
    reader.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        took.as_secs_f64(),
        "s",
        "to revoke a mounted token",
    ))
}

fn capture(context: &Context) -> Result<Measurement> {
    const NAME: &str = "quarterly-salaries";
    const CONTENT: &str = "a confidential line\n";
    let (content, mut captured) = (CONTENT.repeat(10_000), 0);
    for secure in [false, true] {
        let home = context.directory(if secure { "tls" } else { "plaintext" })?;
        let proxies = Shaper::new(Shape {
            mbit: 1000,
            round_trip_ms: 0,
        })
        .recording();
        let mut cluster = Cluster::new(
            &context.binary,
            &home,
            Options {
                secure,
                ..Options::default()
            },
        )?;
        cluster.add_with(NODES, |listen| {
            Ok(vec![
                format!("--advertise={}", proxies.proxy(listen)?),
                "--log=warn,polyfs=info".into(),
            ])
        })?;
        cluster.heal(NODES)?;
        let (one, two) = (cluster.mount("one")?, cluster.mount("two")?);
        fs::write(one.point.join(NAME), &content)?;
        ensure!(
            fs::read_to_string(two.point.join(NAME))? == content,
            "the content differs"
        );
        let traffic = proxies.recorded();
        captured = traffic.len();
        ensure!(
            captured > 3 * content.len(),
            "the proxies missed the write, its replication or the read"
        );
        let traffic = String::from_utf8_lossy(&traffic);
        for text in [NAME, CONTENT] {
            ensure!(
                traffic.contains(text) != secure,
                "secret: {secure}; {text:?} is in the capture: {secure}"
            );
        }
        if secure {
            let (_, secret) = secret_of(&cluster)?;
            let mut logs = String::new();
            for entry in fs::read_dir(&home)? {
                let path = entry?.path();
                if path.extension().is_some_and(|extension| extension == "log") {
                    logs += &fs::read_to_string(path)?;
                }
            }
            ensure!(!logs.is_empty(), "found no logs");
            ensure!(
                !logs.contains(&secret) && !traffic.contains(&secret),
                "the secret has leaked"
            );
        }
    }
    Ok(Measurement::count(captured, "bytes", "captured"))
}

fn migration(context: &Context) -> Result<Measurement> {
    let options = Options {
        waypoint_state: true,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, &context.scratch, options)?;
    cluster.add(NODES)?;
    cluster.heal(NODES)?;
    let status = cluster.ask(&["status"], LIMIT)?;
    ensure!(
        status.contains("warning: the cluster accepts plaintext"),
        "{status}"
    );
    let secret = save(context, "secret", &new_secret(context)?)?;
    let flags = ["--secret-file", &secret, ALLOW];
    let (old, new) = (cluster.mount("old")?, cluster.mount_with("new", &flags)?);
    let load = Load::writer(context, &new.point);
    let secure = ["secure", "--secret-file", &secret];

    cluster.restart_waypoint(&flags)?;
    for index in 0..NODES {
        refused(&mut cluster.command(&secure), "uses plaintext")?;
        cluster.set_arguments(index, &flags);
        cluster.restart(index)?;
        cluster.heal(NODES)?;
        load.await_acks(10)?;
        fs::create_dir(old.point.join(index.to_string()))?;
    }
    refused(&mut cluster.command(&secure), "a client on")?;
    old.stop()?;
    cluster.ask(&secure, LIMIT)?;
    load.await_acks(10)?;
    refused(&mut cluster.command(&["status"]), "requires a secret")?;
    let other = cluster.mount_with("other", &flags[..2])?;
    let report = load.end(&other.point)?;
    new.stop()?;
    other.stop()?;
    cluster.ask(&["fsck", "--secret-file", &secret], LIMIT)?;

    // Each is started alone, so only its disk can tell it to ignore the flag.
    cluster.kill_all()?;
    cluster.restart_waypoint(&flags)?;
    refused(&mut cluster.command(&["status"]), "requires a secret")?;
    cluster.kill_waypoint()?;
    cluster.restart(0)?;
    refused(
        &mut polyfs(context, &["status", "--node", cluster.address(0)]),
        "requires a secret",
    )?;
    let mut node = polyfs(context, &["node", "--listen", cluster.address(1), "--data"]);
    refused(node.arg(cluster.data(1)), "requires a secret")?;
    Ok(Measurement::new(
        report.longest.as_secs_f64(),
        "s",
        "the longest fsync",
    ))
}

fn rotation(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::secured(&context.binary, &context.scratch, NODES)?;
    let ((file, old), new) = (secret_of(&cluster)?, new_secret(context)?);
    let (one, two) = (cluster.mount("one")?, cluster.mount("two")?);
    let load = Load::writer(context, &one.point);
    for step in [format!("{old}\n{new}"), format!("{new}\n{old}"), new] {
        fs::rename(save(context, "next", &step)?, &file)?;
        load.await_outage(10, RELOAD)?;
        cluster.heal(NODES)?;
        let status = cluster.ask(&["status"], LIMIT)?;
        ensure!(
            status.contains("rotation is in progress") == step.contains(&old),
            "{status}"
        );
    }
    let old = save(context, "old", &old)?;
    refused(
        &mut cluster.command(&["status", "--secret-file", &old]),
        "wrong secret",
    )?;
    let report = load.end(&two.point)?;
    cluster.fsck()?;
    Ok(Measurement::new(
        report.longest.as_secs_f64(),
        "s",
        "the longest fsync",
    ))
}

const WORKLOADS: [&str; 5] = ["create", "stat", "4 KiB fsync", "bulk write", "bulk read"];
const ROUNDS: usize = 7;
const SMALL_OPERATIONS: usize = 1000;
const BULK_MIB: usize = 128;

/// The seconds of each of [`WORKLOADS`]. `two` is the directory `one` through another mount, whose cache is cold.
fn measure(one: &Path, two: &Path) -> Result<[f64; 5]> {
    let time = |count: usize, step: &dyn Fn(usize) -> std::io::Result<()>| {
        let started = Instant::now();
        (0..count)
            .try_for_each(step)
            .map(|()| started.elapsed().as_secs_f64())
    };
    fs::create_dir(one)?;
    let block = super::tree::content(1, 1 << 20);
    let (journal, bulk) = (
        File::create(one.join("journal"))?,
        File::create(one.join("bulk"))?,
    );
    Ok([
        time(SMALL_OPERATIONS, &|n| {
            File::create(one.join(n.to_string())).map(drop)
        })?,
        time(SMALL_OPERATIONS, &|n| {
            fs::metadata(two.join(n.to_string())).map(drop)
        })?,
        time(SMALL_OPERATIONS, &|_| {
            (&journal)
                .write_all(&block[..4096])
                .and_then(|()| journal.sync_data())
        })?,
        time(BULK_MIB, &|_| (&bulk).write_all(&block))? + time(1, &|_| bulk.sync_data())?,
        time(1, &|_| {
            let mut file =
                std::io::BufReader::with_capacity(1 << 20, File::open(two.join("bulk"))?);
            std::io::copy(&mut file, &mut std::io::sink()).map(drop)
        })?,
    ])
}

/// Alternates between two clusters and compares medians. The targets are reported and not enforced: the result depends on
/// the machine, where all nodes and mounts share the CPUs.
fn cost(context: &Context) -> Result<Measurement> {
    let clusters = [
        Cluster::whole(&context.binary, &context.directory("plaintext")?, NODES)?,
        Cluster::secured(&context.binary, &context.directory("tls")?, NODES)?,
    ];
    let mut rounds = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for side in [round % 2, 1 - round % 2] {
            let (one, two) = (clusters[side].mount("one")?, clusters[side].mount("two")?);
            let name = round.to_string();
            rounds[side].push(measure(&one.point.join(&name), &two.point.join(&name))?);
            fs::remove_file(one.point.join(name).join("bulk"))?;
            one.stop()?;
            two.stop()?;
        }
    }
    let (mut worst, mut parts) = (f64::MIN, Vec::new());
    for (index, name) in WORKLOADS.iter().enumerate() {
        let [plaintext, tls] = rounds.each_mut().map(|rounds| {
            rounds.sort_by(|a, b| a[index].total_cmp(&b[index]));
            rounds[ROUNDS / 2][index]
        });
        let lost = 100.0 * (1.0 - plaintext / tls);
        worst = worst.max(lost);
        parts.push(format!(
            "{name} {lost:.0}% ({plaintext:.2} s to {tls:.2} s)"
        ));
    }
    Ok(Measurement::new(
        worst,
        "% less throughput at worst",
        &parts.join(", "),
    ))
}
