//! Keeps the options `uid`, `gid` and `mode` in force when Docker copies an image's directory into an empty volume.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use serde_json::Value;

use crate::options::ROOT_KEYS;

const DEFAULT_MODE: u32 = 0o755;

/// The options that a volume was created with. The cluster does not record whether a default value was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RootOptions {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

impl RootOptions {
    /// From the key `root` of `polyfs volume list --json`.
    pub(super) fn parse(root: &Value) -> Self {
        let id = |key: &str| {
            u32::try_from(root[key].as_u64()?)
                .ok()
                .filter(|id| *id != 0)
        };
        let mode = root["mode"]
            .as_str()
            .and_then(|mode| u32::from_str_radix(mode, 8).ok());
        Self {
            uid: id("uid"),
            gid: id("gid"),
            mode: mode.filter(|mode| *mode != DEFAULT_MODE),
        }
    }

    /// Warns of the `given` options that will not hold, because they have the default value.
    pub(super) fn warn_of_defaults(self, volume: &str, given: &BTreeMap<String, String>) {
        for (option, value) in ROOT_KEYS.into_iter().zip([self.uid, self.gid, self.mode]) {
            if value.is_none() && given.contains_key(option) {
                tracing::warn!(
                    volume,
                    option,
                    "Docker may replace this default value with the image's; mount the volume with nocopy to keep it"
                );
            }
        }
    }

    /// Undoes what Docker's copy has set.
    pub(super) fn apply(self, root: &Path) -> io::Result<()> {
        if self.uid.or(self.gid).is_some() {
            chown(root, self.uid, self.gid)?;
        }
        self.mode.map_or(Ok(()), |mode| {
            fs::set_permissions(root, Permissions::from_mode(mode))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_value_is_left_to_the_image() {
        let options = RootOptions::parse(&json!({"uid": 7, "gid": 0, "mode": "0755"}));
        assert_eq!(
            (options.uid, options.gid, options.mode),
            (Some(7), None, None)
        );
        assert_eq!(RootOptions::parse(&Value::Null), RootOptions::default());
    }
}
