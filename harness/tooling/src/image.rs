//! Builds the container image without a Docker engine. Its files and configuration match the Dockerfile's.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;
use serde_json::json;

use crate::platform::Platform;

/// Writes an archive that `docker load` imports as `polyfs:latest`. `binary` must be built for `platform`.
pub fn build(root: &Path, binary: &Path, output: &Path, platform: &Platform) -> Result<()> {
    let work = tempfile::tempdir()?;
    let script = r#"sh "$1/docker/rootfs.sh" "$2" "$3/rootfs"
        tar -c -f "$3/layer.tar" -C "$3/rootfs" --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner .
        sha256sum <"$3/layer.tar" >"$3/digest""#;
    let mut command = process::bash(script, &[root, binary, work.path()]);
    platform.configure_rootfs(&mut command);
    process::check(
        "assembling the image",
        &mut command,
        Duration::from_secs(300),
    )?;
    let digest = fs::read_to_string(work.path().join("digest"))?;
    let digest = digest.get(..64).context("sha256sum printed no digest")?;
    let architecture = match platform.architecture() {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": jiff::Timestamp::now().to_string(),
        "config": {"Env": ["PATH=/bin"], "Entrypoint": ["/bin/polyfs"], "Cmd": ["--help"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
    });
    let manifest =
        json!([{"Config": "config.json", "RepoTags": ["polyfs:latest"], "Layers": ["layer.tar"]}]);
    fs::write(work.path().join("config.json"), config.to_string())?;
    fs::write(work.path().join("manifest.json"), manifest.to_string())?;
    let file =
        File::create(output).with_context(|| format!("cannot create {}", output.display()))?;
    let mut archive = tar::Builder::new(file);
    archive.sparse(false);
    for name in ["manifest.json", "config.json", "layer.tar"] {
        archive.append_path_with_name(work.path().join(name), name)?;
    }
    Ok(archive.finish()?)
}
