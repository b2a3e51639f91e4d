//! Moves the files of a local volume that hides a cluster volume into the cluster, and removes the local one.

use anyhow::{Context as _, Result, ensure};

use crate::engine;
use crate::host_dir::{Entry, HostDir};
use crate::local_volumes::{self, LocalVolume};

/// The names of the cluster's volumes. The engine hides those that a local one shadows, so they come from the plugin's saved
/// list.
pub(crate) fn cluster_names(dir: &HostDir) -> Result<Vec<String>> {
    let saved = dir.read(Entry::Catalog)?;
    Ok(serde_json::from_str(saved.as_deref().unwrap_or("[]"))?)
}

/// Returns the name of the new volume.
pub(crate) async fn run(
    dir: &HostDir,
    socket: &str,
    name: &str,
    to: Option<&str>,
) -> Result<String> {
    let (docker, names) = (engine::connect(socket).await?, cluster_names(dir)?);
    let volume = local_volumes::find(&docker, name).await?;
    let volume = volume.filter(|it| names.contains(&it.name)).with_context(|| {
        format!(
            "no local volume on this host hides a cluster volume {name}; `polyfs status` names the host that has one"
        )
    })?;
    let to = match to {
        Some(to) => to.to_owned(),
        None => default_name(name, &docker.info().await?.name),
    };
    let mut volume = LocalVolume::new(&docker, dir, volume);
    volume.vacate().await?;
    ensure!(
        volume.import(&to, &[]).await?,
        "the import failed, and the local volume is unchanged; if the name {to} is taken, choose another with --to"
    );
    let removal = async {
        volume.ensure_unchanged()?;
        volume.remove().await
    };
    removal.await.with_context(|| {
        format!(
            "imported {to}, but cannot remove the local volume, which may have changed since; stop its containers, and repeat this command with another --to"
        )
    })?;
    Ok(to)
}

fn default_name(volume: &str, host: &str) -> String {
    let is_invalid = |c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c);
    format!("{volume}-{}", host.replace(is_invalid, "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_is_valid_for_any_host() {
        assert_eq!(default_name("db", "a.b c"), "db-a.b-c");
    }
}
