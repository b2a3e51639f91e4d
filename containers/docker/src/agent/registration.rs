//! Creates and enables the managed plugin.
//!
//! Docker cannot upgrade or configure a plugin that is in use. So the plugin's root filesystem holds only symbolic
//! links into the host directory, and its configuration has no settings.

use std::io;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use polyfs_host::mount_table::MountTable;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use crate::engine::models::Plugin;
use crate::engine::{Docker, found};
use crate::host_dir::{Entry, HostDir};
use crate::lifecycle::Lifecycle;
use crate::plugin::{HOST_DIR, MOUNT_ROOT, SOCKET_NAME};

const BACKING_DEVICES: &str = "/sys/devices/virtual/bdi";

/// The plugin, if it uses the host directory `source`.
pub(super) async fn installed_on(docker: &Docker, source: &Path) -> Result<Option<Plugin>> {
    let plugin = found(docker.plugin().await)?;
    Ok(plugin.filter(|plugin| {
        let mut binds = plugin.settings.mounts.iter();
        binds.any(|bind| Path::new(&bind.source) == source)
    }))
}

/// Fails if the installed plugin's directory is missing, and may be on a disk that is not mounted yet. The agent must then
/// exit: only a restarted container sees that disk. `dir` is the agent's view of `source`.
pub(super) async fn check_disk(docker: &Docker, dir: &HostDir, source: &Path) -> Result<()> {
    if dir.0.exists() || installed_on(docker, source).await?.is_none() {
        return Ok(());
    }
    let engine_root = docker.info().await?.docker_root_dir;
    let holds_engine = Path::new(&engine_root).starts_with(source.with_file_name(""));
    let mut mounts = MountTable::read()?.into_entries().into_iter();
    let is_new_disk =
        mounts.any(|it| Some(&*it.point) == dir.0.parent() && it.root == Path::new("/"));
    ensure!(
        holds_engine || is_new_disk,
        "the plugin's directory {} is missing; mount its disk, or create the directory to continue without its data",
        source.display()
    );
    Ok(())
}

/// Makes sure that the plugin is enabled on the host directory `source`, which the agent sees as `dir`.
pub(super) async fn ensure(docker: &Docker, dir: &HostDir, source: &Path) -> Result<()> {
    let lifecycle = Lifecycle::lock(docker, Some(dir)).await?;
    if let Some(plugin) = found(docker.plugin().await)? {
        let installed = plugin.host_dir().unwrap_or_default();
        ensure!(
            Path::new(installed) == source,
            "the installed plugin uses {installed}, not {}; restore POLYFS_DIR, or run `polyfs docker uninstall` and move the directory",
            source.display()
        );
        if plugin.enabled {
            return Ok(());
        }
        lifecycle.enable_again().await?;
    } else {
        let created = docker.create_plugin(archive(source)?).await;
        created.context("cannot create the plugin")?;
        lifecycle.enable().await?;
    }
    tracing::info!("plugin enabled");
    Ok(())
}

fn configuration(source: &Path) -> Value {
    // Binds are shared by default, so Docker's masks and any other mount in the plugin would appear on the host.
    let bind = |name: &str, source: &str, destination: &str| json!({"name": name, "source": source, "destination": destination, "type": "bind", "options": ["rbind", "rslave"], "settable": []});
    json!({
        "description": "PolyFS shared volumes",
        "documentation": "See docs/guides/docker.md in the PolyFS sources",
        "entrypoint": ["/bin/polyfs", "docker", "plugin"],
        "interface": {"socket": SOCKET_NAME, "types": ["docker.volumedriver/1.0"]},
        "network": {"type": "host"},
        // A mount inspects its callers in /proc, which needs the host's PIDs and CAP_SYS_PTRACE.
        "pidhost": true,
        "propagatedMount": MOUNT_ROOT,
        "linux": {
            "capabilities": ["CAP_SYS_ADMIN", "CAP_SYS_PTRACE"],
            // Each mount takes a loop device, and a plugin cannot be given devices by major number.
            "allowAllDevices": true,
            "devices": [{"path": "/dev/fuse", "settable": []}],
        },
        "mounts": [
            bind("state", &source.to_string_lossy(), HOST_DIR),
            // For the read-ahead setting. The rest of /sys stays read-only.
            bind("read-ahead", BACKING_DEVICES, BACKING_DEVICES),
        ],
    })
}

fn archive(source: &Path) -> io::Result<Vec<u8>> {
    let header = |kind, size| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(0o755);
        header
    };
    let mut archive = Builder::new(Vec::new());
    let config = configuration(source).to_string();
    let mut file = header(EntryType::Regular, config.len() as u64);
    archive.append_data(&mut file, "config.json", config.as_bytes())?;
    for name in ["", "/run", "/tmp", HOST_DIR, MOUNT_ROOT] {
        let mut directory = header(EntryType::Directory, 0);
        archive.append_data(&mut directory, format!("rootfs{name}/"), io::empty())?;
    }
    let runtime = HostDir(HOST_DIR.into()).path(Entry::Runtime);
    for name in ["bin", "lib", "lib64", "usr"] {
        let mut link = header(EntryType::Symlink, 0);
        archive.append_link(&mut link, format!("rootfs/{name}"), runtime.join(name))?;
    }
    archive.into_inner()
}
