//! `polyfs backup list`, `pin` and `prune`, which need only the target.

use polyfs_backup::{Error, PruneOptions, Pruned, Retention};
use polyfs_cli_support::format::{bytes, table, utc};
use polyfs_cli_support::output;
use polyfs_command_line::backup_options::{Location, Pin, Prune};
use polyfs_schema::volume::claim::is_claim_name;
use serde_json::{Value, json};

use super::{Outcome, Site, now, to_json};
use crate::terminal::outcome::report;

/// Prints the intact backups even if it fails for a damaged one.
pub(super) fn list(location: &Location, volume: Option<&str>) -> anyhow::Result<()> {
    let mut damage = None;
    let result = Site::new(location).and_then(|site| {
        let failed = |error| site.failure("list the backups on", &error);
        let repository = site.open().map_err(failed)?;
        let listing = repository.list(volume).map_err(failed)?;
        let pinned = polyfs_backup::pinned(&repository).map_err(failed)?;
        damage = listing
            .damaged
            .first()
            .map(|id| failed(Error::DamagedManifest(id.clone())));
        let claims = repository.claim_names(&listing.backups).map_err(failed)?;
        let mut headers = vec!["backup", "volume", "created", "entries", "size", "added"];
        headers.extend((!claims.is_empty()).then_some("claim"));
        let mut table = table(&headers);
        let mut rows = Vec::new();
        for it in &listing.backups {
            let (mut row, is_pinned) = (to_json(it), pinned.contains(&it.id));
            row["pinned"] = is_pinned.into();
            row["claim"] = json!(claims.get(&it.volume));
            rows.push(row);
            let mut cells = vec![
                it.id.clone() + if is_pinned { " (pinned)" } else { "" },
                it.volume.clone(),
                utc(it.created),
                it.entries.to_string(),
                bytes(it.bytes),
                bytes(it.added_bytes),
            ];
            cells.extend(claims.get(&it.volume).cloned());
            table.add_row(cells);
        }
        Ok((Value::from(rows), table.to_string()))
    });
    report(&location.common, result)?;
    damage.map_or(Ok(()), Err)
}

pub(super) fn pin(options: &Pin, is_pinned: bool) -> Outcome {
    let site = Site::new(&options.location)?;
    let id = options
        .id
        .as_ref()
        .or(options.backup.as_ref())
        .expect("the parser demands an ID");
    let changed = site.open().and_then(|repository| match is_pinned {
        true => polyfs_backup::pin(&repository, id),
        false => polyfs_backup::unpin(&repository, id),
    });
    changed.map_err(|error| site.failure("change a pin on", &error))?;
    let text = match is_pinned {
        true => format!("backup {id} is pinned, and no prune removes it"),
        false => format!("backup {id} is not pinned, and the next prune may remove it"),
    };
    Ok((json!({ "done": true, "id": id, "pinned": is_pinned }), text))
}

pub(super) fn prune(flags: &Prune) -> Outcome {
    let mut options = PruneOptions::default();
    if flags.keep.is_some() || flags.keep_last.is_some() {
        let retention = options.retention.insert(Retention::default());
        retention.rules = flags.keep.clone().unwrap_or_default();
        retention.last = flags.keep_last.unwrap_or(0);
    } else if !flags.volume.is_empty() {
        return Err(output::usage("--volume needs --keep or --keep-last"));
    }
    (options.volumes, options.remove) = (flags.volume.clone(), flags.backup.clone());
    (options.grace, options.dry_run) = (flags.grace.grace, flags.dry_run);
    let site = Site::new(&flags.location)?;
    let pruned = site.open().and_then(|repository| {
        for volume in &flags.volume {
            if !repository.has_backups(volume)? {
                return Err(Error::NoBackup(format!(" of {volume}")));
            }
            if is_claim_name(volume) {
                let backups = repository.list(Some(volume))?.backups;
                options
                    .volumes
                    .extend(backups.into_iter().map(|it| it.volume));
            }
        }
        polyfs_backup::prune(&repository, &options, now())
    });
    let pruned = pruned.map_err(|error| site.failure("prune", &error))?;
    Ok(describe(&pruned, flags.dry_run))
}

pub(super) fn describe(pruned: &Pruned, is_dry_run: bool) -> (Value, String) {
    let json = json!({
        "done": true,
        "kept": pruned.kept,
        "removed": Value::from_iter(pruned.removed.iter().map(to_json)),
        "retired_bytes": pruned.retired_bytes,
        "deleted_bytes": pruned.deleted_bytes,
        "noncurrent_bytes": pruned.noncurrent_bytes,
    });
    let (removed, deleted) = match is_dry_run {
        true => ("would remove", "would delete"),
        false => ("removed", "deleted"),
    };
    let mut text = String::new();
    for it in &pruned.removed {
        let (id, volume, created) = (&it.id, &it.volume, utc(it.created));
        text += &format!("{removed} backup {id} of volume {volume} from {created}\n");
    }
    text += &format!(
        "{} backups remain; {deleted} {}",
        pruned.kept,
        bytes(pruned.deleted_bytes)
    );
    if pruned.retired_bytes > 0 {
        let retired = bytes(pruned.retired_bytes);
        text += &format!("; a prune after the grace period deletes another {retired}");
    }
    if pruned.noncurrent_bytes > 0 {
        text += &format!(
            "\nthe bucket is versioned, so it keeps {} of pruned data until a lifecycle rule expires noncurrent versions",
            bytes(pruned.noncurrent_bytes)
        );
    }
    (json, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_a_versioned_bucket_keeps_is_not_called_deleted() {
        let pruned = Pruned {
            noncurrent_bytes: 30 << 20,
            ..Pruned::default()
        };
        let (json, text) = describe(&pruned, false);
        assert_eq!(json["noncurrent_bytes"], 30 << 20);
        assert!(
            text.contains("deleted 0 B") && text.contains("keeps 30 MiB"),
            "{text}"
        );
    }
}
