//! How a mirror's target or a briefcase recognises its volume, whatever that is named now.

use alloc::string::String;
use core::fmt;

use crate::ids::{ClusterId, VolumeId};
use crate::planted;

/// Identifies a volume through renames. It displays as `CLUSTER-FIRST-ID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeIdentity {
    /// The cluster, outside which the IDs mean nothing.
    pub cluster: ClusterId,
    /// The earliest volume that it has replaced through restores and copies, or else its own ID.
    pub first: VolumeId,
    /// Its own ID.
    pub id: VolumeId,
}

impl VolumeIdentity {
    /// Parses its displayed form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (cluster, ids) = text.split_once('-')?;
        let (first, id) = ids.split_once('-')?;
        Some(Self {
            cluster: ClusterId(u128::from_str_radix(cluster, 16).ok()?),
            first: VolumeId(first.parse().ok()?),
            id: VolumeId(id.parse().ok()?),
        })
    }

    /// Whether both are one volume, or one has replaced the other.
    #[must_use]
    pub fn is_related_to(self, other: Self) -> bool {
        (self.cluster, self.first) == (other.cluster, other.first)
    }
}

impl fmt::Display for VolumeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}-{}", self.cluster.0, self.first.0, self.id.0)
    }
}

/// A volume's identity, and its name at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedVolume {
    /// Its name, or its label if it is removed.
    pub name: String,
    /// Its identity.
    pub identity: VolumeIdentity,
}

impl NamedVolume {
    /// Whether it inherits what was recorded for the volume with this name and identity.
    ///
    /// A volume passes that on to the restore or copy that replaces it, and gets it back only with the name. The name alone
    /// decides if the record has no identity, or that of another cluster, as after `polyfs recover`.
    #[must_use]
    pub fn inherits_from(&self, name: &str, identity: Option<VolumeIdentity>) -> bool {
        let own = self.identity;
        match identity.filter(|it| it.cluster == own.cluster && !planted!("target_follows_name")) {
            Some(recorded) => {
                own.is_related_to(recorded) && (own.id >= recorded.id || self.name == name)
            }
            None => self.name == name,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    #[test]
    fn a_record_passes_to_renamed_volumes_and_replacements_but_not_to_namesakes() {
        let identity = |cluster, first, id| VolumeIdentity {
            cluster: ClusterId(cluster),
            first: VolumeId(first),
            id: VolumeId(id),
        };
        let recorded = identity(1, 2, 5);
        assert_eq!(VolumeIdentity::parse(&recorded.to_string()), Some(recorded));
        for (name, identity, inherits) in [
            ("renamed", recorded, true),
            ("db", identity(1, 6, 6), false),
            ("renamed", identity(1, 2, 6), true),
            ("db.before-copy-2", identity(1, 2, 2), false),
            ("db", identity(1, 2, 2), true),
            ("db", identity(9, 6, 6), true),
            ("other", identity(9, 2, 5), false),
        ] {
            let name = name.into();
            let volume = NamedVolume { name, identity };
            let found = volume.inherits_from("db", Some(recorded));
            assert_eq!(found, inherits, "{volume:?}");
            assert_eq!(volume.inherits_from("db", None), volume.name == "db");
        }
    }
}
