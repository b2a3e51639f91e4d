//! `polyfs backup list`, `verify` and `prune`, which need only the target.

use std::collections::BTreeSet;

use polyfs_args::backup_options::{Location, Prune, Verify};
use polyfs_backup::{Error, PruneOptions, Pruned, Retention, Verification};
use polyfs_cli_support::format::{bytes, table, utc};
use polyfs_cli_support::output;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Meter, Outcome, Site, now, to_json};
use crate::volume::report;

/// Prints the intact backups even if it fails for a damaged one.
pub(super) fn list(location: &Location, volume: Option<&str>) -> anyhow::Result<()> {
    let mut damage = None;
    let result = Site::new(location).and_then(|site| {
        let failed = |error| site.failure("list the backups on", &error);
        let listing = site.open().and_then(|it| it.list(volume)).map_err(failed)?;
        damage = listing
            .damaged
            .first()
            .map(|id| failed(Error::DamagedManifest(id.clone())));
        let mut table = table(&["backup", "volume", "created", "entries", "size", "added"]);
        for it in &listing.backups {
            table.add_row([
                it.id.clone(),
                it.volume.clone(),
                utc(it.created),
                it.entries.to_string(),
                bytes(it.bytes),
                bytes(it.added_bytes),
            ]);
        }
        Ok((
            listing.backups.iter().map(to_json).collect(),
            table.to_string(),
        ))
    });
    report(&location.common, result)?;
    damage.map_or(Ok(()), Err)
}

pub(super) fn verify(options: &Verify) -> anyhow::Result<()> {
    let (location, mut complaint) = (&options.location, None);
    let result = Site::new(location).and_then(|site| {
        let meter = Meter::new("verifying", location.common.json);
        let show = |done, total| meter.show(done, total, &String::new);
        let (id, repair) = (options.backup.as_deref(), options.repair.then(now));
        let found = site
            .open()
            .and_then(|it| polyfs_backup::verify(&it, id, repair, &show));
        let found = found.map_err(|error| site.failure("verify", &error))?;
        let advice = match options.repair {
            true => "the next backup of each volume stores the lost data again",
            false => "run this command with --repair, and then make a new backup",
        };
        complaint = (!found.is_clean())
            .then(|| anyhow::anyhow!("files on {} are damaged or missing; {advice}", site.target));
        Ok(describe_verification(&found))
    });
    report(&location.common, result)?;
    complaint.map_or(Ok(()), Err)
}

#[derive(Serialize)]
struct VerifyReport<'a> {
    done: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
    intact: &'a [String],
    affected: &'a [String],
    damaged: &'a BTreeSet<String>,
    missing: &'a BTreeSet<String>,
    bytes: u64,
}

fn describe_verification(found: &Verification) -> (Value, String) {
    let report = VerifyReport {
        done: found.is_clean(),
        code: (!found.is_clean()).then_some("damaged"),
        intact: &found.intact,
        affected: &found.affected,
        damaged: &found.damaged,
        missing: &found.missing,
        bytes: found.bytes,
    };
    let mut lines = Vec::from_iter(found.damaged.iter().map(|it| format!("{it} is damaged")));
    lines.extend(found.missing.iter().map(|it| format!("{it} is missing")));
    lines.extend(
        found
            .affected
            .iter()
            .map(|it| format!("backup {it} needs a damaged or missing file")),
    );
    let (intact, all) = (
        found.intact.len(),
        found.intact.len() + found.affected.len(),
    );
    lines.push(format!(
        "{intact} of {all} backups are intact; checked {}",
        bytes(found.bytes)
    ));
    (json!(report), lines.join("\n"))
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
        for volume in &options.volumes {
            if !repository.has_backups(volume)? {
                return Err(Error::NoBackup(format!(" of {volume}")));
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
    (json, text)
}
