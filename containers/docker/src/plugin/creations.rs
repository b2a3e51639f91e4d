//! Tells a mount request of a container's creation, which may copy the image's files, from that of its start.
//!
//! The requests look alike, so this reads the engine's directory of each container. In doubt, a request is a creation's.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

/// The engine creates this directory at a container's first start, before it mounts the volumes.
pub(super) const STARTED: &str = "mounts";
/// Written during the creation or at its end, and again after each start, with the IDs of the mount requests.
pub(super) const CONFIG: &str = "config.v2.json";

/// A creation mounts its volumes within this time of its last change to the container's directory.
const CREATION_TIME: Duration = Duration::from_secs(10);

/// The engine's directory of containers, if it is known.
pub(super) struct Creations(pub(super) Option<PathBuf>);

impl Creations {
    /// Whether the engine may be creating a container with this volume.
    pub(super) fn may_include(&self, volume: &str) -> bool {
        self.containers().is_none_or(|mut all| {
            all.any(|it| !it.join(STARTED).exists() && mentions(&it, volume) != Some(false))
        })
    }

    /// For each container that has just been created with this volume, or may have: whether it is known to write to it.
    pub(super) fn recent(&self, volume: &str) -> Vec<bool> {
        let writes = |container: PathBuf| {
            let age = container.metadata().ok()?.modified().ok()?.elapsed();
            if container.join(STARTED).exists() || age.is_ok_and(|it| it > CREATION_TIME) {
                return None;
            }
            let config = fs::read(container.join(CONFIG)).unwrap_or_default();
            let Ok(config) = serde_json::from_slice::<Value>(&config) else {
                return Some(false);
            };
            let mounts = config["MountPoints"].as_object()?.values();
            let own = mounts.filter(|it| it["Name"] == volume);
            own.map(|it| it["RW"] == true).max()
        };
        self.containers()
            .into_iter()
            .flatten()
            .filter_map(writes)
            .collect()
    }

    /// Whether a container has started with this mount request.
    pub(super) fn is_start(&self, id: &str) -> bool {
        self.containers().is_some_and(|mut all| {
            all.any(|it| it.join(STARTED).exists() && mentions(&it, id) == Some(true))
        })
    }

    fn containers(&self) -> Option<impl Iterator<Item = PathBuf>> {
        let entries = fs::read_dir(self.0.as_ref()?).ok()?;
        Some(entries.flatten().map(|entry| entry.path()))
    }
}

fn mentions(container: &std::path::Path, text: &str) -> Option<bool> {
    let config = fs::read_to_string(container.join(CONFIG)).ok()?;
    Some(config.contains(&format!("\"{text}\"")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_may_copy_until_its_first_start() {
        assert!(Creations(None).may_include("web") && !Creations(None).is_start("1f"));
        let directory = tempfile::tempdir().unwrap();
        let (creations, container) = (
            Creations(Some(directory.path().into())),
            directory.path().join("c"),
        );
        assert!(!creations.may_include("web"));

        fs::create_dir(&container).unwrap();
        assert!(creations.may_include("web"));
        fs::write(
            container.join(CONFIG),
            r#"{"MountPoints":{"/v":{"Name":"web","ID":"1f"}}}"#,
        )
        .unwrap();
        assert!(creations.may_include("web") && !creations.may_include("we"));
        assert!(!creations.is_start("1f"));

        fs::create_dir(container.join(STARTED)).unwrap();
        assert!(!creations.may_include("web"));
        assert!(creations.is_start("1f") && !creations.is_start("2f"));
    }
}
