//! Creates and enables the managed plugin.
//!
//! Docker cannot upgrade or configure a plugin that is in use. So the plugin's root filesystem holds only symbolic
//! links into the host directory, and its configuration has no settings.

use std::io;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bollard::Docker;
use bollard::query_parameters::CreatePluginOptions;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use crate::engine::{PLUGIN, enable_plugin, found};
use crate::host_dir::{Entry, HostDir};
use crate::plugin::{HOST_DIR, MOUNT_ROOT, SOCKET_NAME};

const BACKING_DEVICES: &str = "/sys/devices/virtual/bdi";

/// Makes sure that the plugin runs on the host directory `source`.
pub(super) async fn ensure(docker: &Docker, source: &Path) -> Result<()> {
    if let Some(plugin) = found(docker.inspect_plugin(PLUGIN).await)? {
        let installed = plugin
            .settings
            .mounts
            .first()
            .map_or("", |mount| &mount.source);
        ensure!(
            Path::new(installed) == source,
            "the installed plugin uses {installed}, not {}; restore POLYFS_DIR, or run `polyfs docker uninstall` and move the directory",
            source.display()
        );
        if plugin.enabled {
            return Ok(());
        }
    } else {
        let options = CreatePluginOptions {
            name: PLUGIN.into(),
        };
        let body = bollard::body_full(archive(source)?.into());
        let created = docker.create_plugin(options, body).await;
        created.context("cannot create the plugin")?;
    }
    enable_plugin(docker).await?;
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
