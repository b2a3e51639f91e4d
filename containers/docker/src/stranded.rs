//! Finds the files that containers wrote to a mount point on the host's disk, instead of their volume.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::mount_point;

use crate::control::{self, Request};
use crate::engine::{Docker, found};
use crate::host_dir::HostDir;

/// The names of the mount points in `root` that have such files, or `None` if this process cannot read it.
pub(crate) fn names(root: &Path) -> Option<Vec<String>> {
    let names = mount_point::stranded(root).ok()?.into_iter();
    Some(names.map(|it| it.to_string_lossy().into()).collect())
}

/// The host's paths of the directories with such files.
pub(crate) async fn directories(docker: &Docker, dir: Option<&HostDir>) -> Result<Vec<PathBuf>> {
    let Some(plugin) = found(docker.plugin().await)? else {
        return Ok(Vec::new());
    };
    let (engine_root, id) = (docker.info().await?.docker_root_dir, &plugin.id);
    ensure!(
        !engine_root.is_empty() && !id.is_empty(),
        "the engine does not name the plugin's directory"
    );
    let root = PathBuf::from(format!("{engine_root}/plugins/{id}/propagated-mount"));
    let reported = async { control::call(dir?, &Request::survey()).await.ok()?.survey };
    // The plugin may be stopped, or of an earlier release. An agent sees only the parent of the host directory.
    let beside_host_dir = || {
        let parent = Path::new(plugin.host_dir()?).parent()?;
        names(&dir?.0.with_file_name(root.strip_prefix(parent).ok()?))
    };
    let all = reported.await.map(|survey| survey.stranded);
    let all = all.or_else(|| names(&root)).or_else(beside_host_dir);
    Ok(all.iter().flatten().map(|name| root.join(name)).collect())
}

/// Fails if the removal of the plugin would delete such files.
pub(crate) async fn ensure_none(docker: &Docker) -> Result<()> {
    let host = LocalHost::detect();
    let all = directories(docker, host.as_ref().map(LocalHost::dir)).await?;
    let all = Vec::from_iter(all.iter().map(|path| path.to_string_lossy()));
    ensure!(
        all.is_empty(),
        "removing the plugin would delete files that containers wrote to this host's disk instead of a volume; move these directories elsewhere first: {}",
        all.join(", ")
    );
    Ok(())
}
