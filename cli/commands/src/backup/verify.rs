//! `polyfs backup verify`.

use std::collections::BTreeMap;

use polyfs_backup::Verification;
use polyfs_cli_support::format::bytes;
use polyfs_command_line::backup_options::Verify;
use polyfs_schema::escape::escaped;
use serde_json::{Value, json};

use super::{Meter, Site, now};
use crate::terminal::outcome::report;
use crate::transfer::problems::path_text;

pub(super) fn run(options: &Verify) -> anyhow::Result<()> {
    let (location, mut complaint) = (&options.location, None);
    let result = Site::new(location).and_then(|site| {
        let site = site.limited(options.bandwidth);
        let meter = Meter::new("verifying", location.common.json);
        let show = |done, total| meter.show(done, total, &String::new);
        let (id, repair) = (options.backup.as_deref(), options.repair.then(now));
        let found = site
            .open()
            .and_then(|it| polyfs_backup::verify(&it, id, repair, &show));
        let found = found.map_err(|error| site.failure("verify", &error))?;
        let (verb, advice) = match (options.repair, found.problem()) {
            (true, None) => ("were", "all are repaired now"),
            (true, Some(_)) => (
                "are",
                "the next backup of each volume stores the lost data again",
            ),
            (false, _) => (
                "are",
                "run this command with --repair, and then make a new backup. Older backups stay affected until `polyfs backup prune TARGET --backup ID` removes them",
            ),
        };
        complaint = (!found.is_clean()).then(|| {
            anyhow::anyhow!(
                "files on {} {verb} damaged or missing; {advice}",
                site.target
            )
        });
        Ok((to_json(&found), to_text(&found)))
    });
    report(&location.common, result)?;
    complaint.map_or(Ok(()), Err)
}

fn to_json(found: &Verification) -> Value {
    let losses = found.impacts.iter().map(|(id, it)| {
        let paths = Vec::from_iter(it.paths.iter().map(path_text));
        json!({ "backup": id, "files": it.files, "paths": paths, "lacks_names": it.lacks_names })
    });
    let mut json = json!({
        "done": found.is_clean(),
        "intact": found.intact,
        "affected": found.affected,
        "damaged": found.damaged,
        "missing": found.missing,
        "unreadable": found.unreadable,
        "repaired": found.repaired,
        "losses": Value::from_iter(losses),
        "bytes": found.bytes,
    });
    if !found.is_clean() {
        json["code"] = "damaged".into();
    }
    json
}

fn to_text(found: &Verification) -> String {
    let mut lines = Vec::from_iter(
        found
            .damaged
            .iter()
            .map(|it| match found.unreadable.get(it) {
                Some(cause) => format!("{it} is unreadable: {}", escaped(cause)),
                None => format!("{it} is damaged"),
            }),
    );
    lines.extend(found.missing.iter().map(|it| format!("{it} is missing")));
    lines.extend(found.repaired.iter().map(|it| format!("repaired {it}")));
    // Backups share their data, and so their losses.
    let mut listed = BTreeMap::new();
    for id in &found.affected {
        lines.push(format!(
            "backup {id} needs a damaged or missing file, and cannot restore:"
        ));
        let impact = &found.impacts[id];
        let first = *listed.entry(&impact.paths).or_insert(id);
        if first == id || impact.paths.len() < 2 {
            lines.extend(
                impact
                    .paths
                    .iter()
                    .map(|it| format!("  /{}", escaped(it.as_bytes()))),
            );
        } else {
            lines.push(format!("  the files listed for backup {first}"));
        }
        if let more @ 1.. = impact.files - impact.paths.len() {
            lines.push(format!("  {more} more files"));
        }
        if impact.lacks_names {
            lines.push("  the files in the lost part of its file list".into());
        }
    }
    let (intact, checked) = (found.intact.len(), bytes(found.bytes));
    let all = intact + found.affected.len();
    lines.push(format!(
        "{intact} of {all} backups are intact; checked {checked}"
    ));
    lines.join("\n")
}
