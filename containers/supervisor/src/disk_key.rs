//! Passes the disk key from the agent to the host's nodes through a socket, so that it never reaches the host's disk.
//!
//! The supervisor only passes on the flags, so one of an earlier release works too.

use std::fmt;
use std::fs::{self, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::AsyncWriteExt as _;

use crate::host_dir::{Entry, HostDir};
use crate::socket;

const BYTES_MAX: u64 = 16 << 10;
/// Mounts store nothing in a cache directory that has this file.
const CACHE_DISABLED: &str = "polyfs-cache-disabled";
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// The content of the key file that an agent was deployed with.
#[derive(Clone)]
pub struct AgentKey {
    text: Arc<[u8]>,
    fingerprint: u32,
}

impl fmt::Debug for AgentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AgentKey({:08x})", self.fingerprint)
    }
}

impl AgentKey {
    /// `fingerprint` identifies the current key.
    pub fn new(text: Vec<u8>, fingerprint: u32) -> Self {
        let text = text.into();
        Self { text, fingerprint }
    }

    /// The flags of `polyfs node`. `host_dir` is where the supervisor sees the host directory. A deployment reaches all
    /// hosts, so their plain nodes must keep running until they are replaced.
    pub fn node_flags(&self, host_dir: &str) -> [String; 3] {
        let socket = HostDir::new(host_dir).path(Entry::DiskKey);
        [
            format!("--disk-key-file={}", socket.display()),
            format!("--disk-key-id={:08x}", self.fingerprint),
            "--allow-plain-disks".into(),
        ]
    }

    fn serve(&self, dir: &HostDir) -> Result<()> {
        let (path, text) = (dir.path(Entry::DiskKey), Arc::clone(&self.text));
        let listener = socket::listen(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))
            .context("cannot protect the disk key")?;
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    // The key fits the socket's buffer, and a client that has left needs none.
                    Ok((mut stream, _)) => drop(stream.write_all(&text).await),
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
                }
            }
        });
        Ok(())
    }
}

/// Serves an agent's key from now on, and disables the host's disk cache, which is plain. Without a key, enables the cache.
pub fn apply(key: Option<&AgentKey>, dir: &HostDir) -> Result<()> {
    let cache = dir.path(Entry::Cache);
    let Some(key) = key else {
        // New settings would restart the node without its key.
        ensure!(
            !dir.path(Entry::NodeData).join("keyslot-0").exists(),
            "this host's data is encrypted, and the agent has no disk key; deploy again with -c docker/encrypted.yml, or with the chart's diskKeySecret"
        );
        let _usually_missing = fs::remove_file(cache.join(CACHE_DISABLED));
        return Ok(());
    };
    if let Err(error) = disable_cache(&cache) {
        tracing::warn!(%error, "cannot delete the disk cache, which is not encrypted");
    }
    key.serve(dir)
}

/// Running mounts keep their flags, and would fill the cache again without the marker.
fn disable_cache(cache: &Path) -> io::Result<()> {
    fs::create_dir_all(cache)?;
    fs::write(cache.join(CACHE_DISABLED), "")?;
    for entry in fs::read_dir(cache)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Reads a key file from the socket at `path`.
pub fn fetch(path: &Path) -> io::Result<Vec<u8>> {
    let (stream, mut text) = (UnixStream::connect(path)?, Vec::new());
    stream.set_read_timeout(Some(socket::TIMEOUT))?;
    stream.take(BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_key_is_served_but_not_stored_and_the_cache_is_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        fs::create_dir_all(dir.path(Entry::Cache).join("a")).unwrap();
        let path = dir.path(Entry::DiskKey);
        assert!(fetch(&path).is_err());
        for text in ["old", "new\nold"] {
            apply(Some(&AgentKey::new(text.into(), 1)), &dir).unwrap();
            let path = path.clone();
            let fetched = tokio::task::spawn_blocking(move || fetch(&path));
            assert_eq!(fetched.await.unwrap().unwrap(), text.as_bytes());
        }
        let names = |path: &Path| {
            let entries = fs::read_dir(path).unwrap();
            Vec::from_iter(entries.map(|it| it.unwrap().file_name()))
        };
        assert_eq!(names(&dir.0).len(), 2);
        assert_eq!(names(&dir.path(Entry::Cache)), [CACHE_DISABLED]);
        apply(None, &dir).unwrap();
        assert!(names(&dir.path(Entry::Cache)).is_empty());
        fs::create_dir(dir.path(Entry::NodeData)).unwrap();
        fs::write(dir.path(Entry::NodeData).join("keyslot-0"), "").unwrap();
        assert!(apply(None, &dir).is_err());
    }
}
