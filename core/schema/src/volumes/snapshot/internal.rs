//! Tells the snapshots that PolyFS takes for its own work from those that a user has asked for.
//!
//! The name decides, so the snapshots that earlier releases took are recognised too.

use super::SnapshotInfo;

/// Starts `backup-REPOSITORY-RANDOM-TARGET`, in which each part has 8 hexadecimal digits. Early releases omit the last.
pub const BACKUP_PREFIX: &str = "backup-";
/// Starts `volume-copy-ID-NONCE`, in which the nonce has 16 hexadecimal digits.
pub const COPY_PREFIX: &str = "volume-copy-";
/// Starts `recovered-ERA`, the name of a snapshot whose record a recovery has lost. It may have been a backup's.
pub const RECOVERED_PREFIX: &str = "recovered-";

impl SnapshotInfo {
    /// Whether it may have been taken for a backup, a mirror, an export, a clone or a copy. It is then not in `.snapshots`,
    /// and no token can read it.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        let after = |prefix| self.name.strip_prefix(prefix);
        let is_backup = after(BACKUP_PREFIX).is_some_and(|rest| {
            (2..=3).contains(&rest.split('-').count()) && rest.split('-').all(|it| is_hex(it, 8))
        });
        let is_copy = (after(COPY_PREFIX).and_then(|rest| rest.split_once('-')))
            .is_some_and(|(id, nonce)| id.parse::<u32>().is_ok() && is_hex(nonce, 16));
        let is_recovered = self.nonce == 0 && after(RECOVERED_PREFIX).is_some();
        self.is_temporary || is_backup || is_copy || is_recovered
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits
        && text
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use crate::ids::VolumeId;
    use crate::snapshot::{NewSnapshot, SnapshotTable};
    use crate::time::Timestamp;
    use crate::volume::{Setting, VolumeSettings};

    #[test]
    fn the_directory_shows_only_the_snapshots_that_users_took() {
        let shown = [
            "backup-20270105",
            "backup-before-it",
            "volume-copy-1-old",
            "recovered-7",
            "csi.1",
        ];
        let hidden = [
            ("backup-0123abcd-0000ffff-89abcdef", 1, false),
            ("backup-0123abcd-0000ffff", 1, false),
            ("volume-copy-12-00000000deadbeef", 1, false),
            ("recovered-3", 0, false),
            ("temporary", 1, true),
        ];
        let mut table = SnapshotTable::default();
        for (name, nonce, is_temporary) in shown.map(|it| (it, 1, false)).into_iter().chain(hidden)
        {
            (table.era, table.attempt) = (table.era.next(), Some(1));
            let (volume, name) = (VolumeId::DEFAULT, name.into());
            table.commit(
                NewSnapshot {
                    volume,
                    name,
                    nonce,
                    is_temporary,
                },
                Timestamp::default(),
            );
        }
        assert_eq!(table.snapshots.len(), shown.len() + hidden.len());
        let on = VolumeSettings::default().with(Setting::SnapshotDir, true);
        let names = table
            .browse(on, None)
            .unwrap()
            .into_iter()
            .map(|it| it.name);
        assert_eq!(Vec::from_iter(names), shown);
        for (name, ..) in hidden {
            assert_eq!(table.browse(on, Some(name)), Some(Vec::new()));
        }
    }
}
