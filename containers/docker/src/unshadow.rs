//! Moves the files of a local volume that hides a cluster volume into the cluster, and removes the local one.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};

use crate::engine::models::{Container, Volume};
use crate::engine::{self, Docker};
use crate::host_dir::{Entry, HostDir};

/// The local volumes that have the name of a cluster volume, sorted. The engine hides the latter, so their names come from
/// the plugin's saved list.
pub(crate) async fn shadowing_volumes(docker: &Docker, dir: &HostDir) -> Result<Vec<Volume>> {
    let Some(saved) = dir.read(Entry::Catalog)? else {
        return Ok(Vec::new());
    };
    let names: Vec<String> = serde_json::from_str(&saved)?;
    let listed = docker.volumes(Some("local")).await;
    let mut volumes = listed.context("cannot list the local volumes")?;
    volumes.retain(|volume| volume.driver == "local" && names.contains(&volume.name));
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

/// Returns the name of the new volume.
pub(crate) async fn run(
    dir: &HostDir,
    socket: &str,
    name: &str,
    to: Option<&str>,
) -> Result<String> {
    let docker = engine::connect(socket).await?;
    let volume = find(&docker, dir, name).await?;
    ensure!(
        volume.options.is_empty(),
        "the local volume {name} has driver options, so its files are elsewhere; copy them as docs/guides/docker.md describes under \"Moving an existing stack\""
    );
    ensure!(
        Path::new(&volume.mountpoint).is_dir(),
        "cannot read {}; run this command as root on the host, not in a container",
        volume.mountpoint
    );
    let to = match to {
        Some(to) => to.to_owned(),
        None => default_name(name, &docker.info().await?.name),
    };
    // Without any reference left, the engine refuses the removal below if a container was created during the import.
    for id in finished_tasks(name, docker.containers_with(name).await?)? {
        engine::found(docker.remove_container(&id).await)?;
    }
    let files = Path::new(&volume.mountpoint);
    let version = || fingerprint(files).with_context(|| format!("cannot read {}", files.display()));
    let imported = version()?;
    // The script, because the binary may need the image's libraries.
    let mut import = tokio::process::Command::new(dir.path(Entry::Wrapper));
    import.args(["volume", "import", "--", &to, &volume.mountpoint]);
    ensure!(
        import.status().await?.success(),
        "the import failed, and the local volume is unchanged; if the name {to} is taken, choose another with --to"
    );
    // With the local volume gone, the same request would remove the cluster's.
    let removal = async {
        // A container with --rm leaves no reference.
        ensure!(
            version()? == imported,
            "its files changed during the import"
        );
        find(&docker, dir, name).await?;
        anyhow::Ok(docker.remove_volume(name).await?)
    };
    removal.await.with_context(|| {
        format!(
            "imported {to}, but cannot remove the local volume, which may have changed since; stop its containers, and repeat this command with another --to"
        )
    })?;
    Ok(to)
}

async fn find(docker: &Docker, dir: &HostDir, name: &str) -> Result<Volume> {
    let mut volumes = shadowing_volumes(docker, dir).await?.into_iter();
    volumes.find(|volume| volume.name == name).with_context(|| {
        format!(
            "no local volume on this host hides a cluster volume {name}; `polyfs status` names the host that has one"
        )
    })
}

/// A number that changes with any file or directory below `root`.
fn fingerprint(root: &Path) -> io::Result<u64> {
    let (mut pending, mut sum) = (vec![root.to_owned()], 0_u64);
    while let Some(path) = pending.pop() {
        let (inode, mut hasher) = (fs::symlink_metadata(&path)?, DefaultHasher::new());
        (&path, inode.len(), inode.ctime(), inode.ctime_nsec()).hash(&mut hasher);
        sum = sum.wrapping_add(hasher.finish());
        if inode.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(sum)
}

fn default_name(volume: &str, host: &str) -> String {
    let is_invalid = |c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c);
    format!("{volume}-{}", host.replace(is_invalid, "-"))
}

/// The IDs of the containers, if all are tasks that Swarm keeps only as history.
fn finished_tasks(volume: &str, containers: Vec<Container>) -> Result<Vec<String>> {
    let (mut finished, mut users) = (Vec::new(), Vec::new());
    for container in containers {
        if container.is_task() && container.state == "exited" {
            finished.push(container.id);
        } else {
            users.push(container.name().to_owned());
        }
    }
    if !users.is_empty() {
        bail!(
            "the local volume {volume} is in use by {}; scale the service to 0, or remove the container, first",
            users.join(", ")
        );
    }
    Ok(finished)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::engine::TASK_LABEL;

    #[test]
    fn only_the_containers_of_finished_tasks_are_removed() {
        let check = |state: &str, label: &str| {
            let container =
                json!({"Id": "1", "Names": ["/db"], "State": state, "Labels": {label: "x"}});
            finished_tasks("data", vec![from_value(container).unwrap()])
        };
        assert_eq!(check("exited", TASK_LABEL).unwrap(), ["1"]);
        for (state, label) in [
            ("running", TASK_LABEL),
            ("created", TASK_LABEL),
            ("exited", "other"),
        ] {
            let error = check(state, label).unwrap_err().to_string();
            assert!(error.contains("in use by db;"), "{error}");
        }
    }

    #[test]
    fn the_fingerprint_follows_writes_but_not_reads() {
        let root = tempfile::tempdir().unwrap();
        let (file, version) = (root.path().join("a/b"), || {
            fingerprint(root.path()).unwrap()
        });
        fs::create_dir(root.path().join("a")).unwrap();
        std::os::unix::fs::symlink("..", root.path().join("a/loop")).unwrap();
        fs::write(&file, "old").unwrap();
        let first = version();
        fs::read(&file).unwrap();
        assert_eq!(version(), first);
        fs::write(&file, "newer").unwrap();
        assert_ne!(version(), first);
    }

    #[test]
    fn the_default_name_is_valid_for_any_host() {
        assert_eq!(default_name("db", "a.b c"), "db-a.b-c");
    }
}
