//! The table of `polyfs volume list` and `show`.

use std::collections::BTreeMap;

use polyfs_access::placement::{self, Outage};
use polyfs_access::volume::staging::shown_phase;
use polyfs_cli_support::format::{bytes, span, table, utc};
use polyfs_cli_support::output;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::VolumeInfo;

use super::host_names::HostNames;
use super::{Listing, limits, metadata_mode};
use crate::cluster::ClusterAccess;
use crate::volume::policy;
use crate::volume::space::incomplete_note;

/// The state that is shown for a volume whose data cannot be read.
pub(super) const UNAVAILABLE: &str = "unavailable";
const REMOVED_NOTES_MAX: usize = 5;

pub(super) async fn to_table(access: &ClusterAccess, listing: &Listing) -> String {
    let outages = match listing.volumes.iter().any(|it| it.id.follows_a_pool()) {
        true => placement::outages(access).await,
        false => BTreeMap::new(),
    };
    let hosts = match &listing.settings.reports {
        Some(reports) => HostNames::fetch(access, reports, &listing.volumes).await,
        None => HostNames::default(),
    };
    render(listing, &outages, &hosts)
}

fn last_use(volume: &VolumeInfo, ended: Option<&Timestamp>) -> String {
    let now = jiff::Timestamp::now().as_second();
    match ended.map(|it| now.saturating_sub(it.seconds).try_into().unwrap_or(0)) {
        _ if !volume.mounts.is_empty() => "now".into(),
        Some(age) => span(age) + " ago",
        None => "-".into(),
    }
}

/// Names the volumes that were removed last, with the commands that bring them back. Scripts read standard output.
pub(super) fn note_removed(volumes: &[VolumeInfo]) {
    let removed = volumes
        .iter()
        .filter_map(|it| Some((it.record.phase.purge_at()?, it)));
    let mut removed = Vec::from_iter(removed);
    removed.sort_by_key(|it| std::cmp::Reverse(it.0));
    for (until, VolumeInfo { id, record, .. }) in removed.iter().take(REMOVED_NOTES_MAX) {
        let (name, label) = (&record.name, record.label(*id));
        let new_name = match volumes
            .iter()
            .any(|it| it.is_live() && it.record.name == *name)
        {
            true => format!(" --as {name:.200}.old-{}", id.0),
            false => String::new(),
        };
        output::notice(&format!(
            "note: volume {name} is removed; `polyfs volume restore {label}{new_name}` brings it back until {}",
            utc(*until)
        ));
    }
    if removed.len() > REMOVED_NOTES_MAX {
        output::notice(&format!(
            "note: `polyfs volume list --all` shows all {} removed volumes",
            removed.len()
        ));
    }
}

fn render(
    Listing { volumes, settings }: &Listing,
    outages: &BTreeMap<VolumeId, Outage>,
    hosts: &HostNames,
) -> String {
    // Scripts read the released columns by position.
    let shows_access = volumes.iter().any(|it| settings.is_exclusive(it.id));
    let mut headers = vec![
        "name",
        "state",
        "used",
        "size limit",
        "files",
        "file limit",
        "metadata",
        "erasure after",
        "mounted on",
    ];
    headers.extend(shows_access.then_some("access"));
    let mut spaces = volumes.iter().filter_map(|it| settings.space_of(it.id));
    let shows_snapshots = spaces.any(|it| it.snapshot_bytes > 0 || it.snapshot_limit.is_some());
    if shows_snapshots {
        headers.extend(["snapshots", "snapshot limit"]);
    }
    let shows_policy = volumes
        .iter()
        .any(|it| settings.policies.contains_key(&it.id));
    headers.extend(shows_policy.then_some("policy"));
    let shows_claim = volumes
        .iter()
        .any(|it| settings.claims.contains_key(&it.id));
    let shows_timeout = volumes
        .iter()
        .any(|it| settings.timeout_text(it.id).is_some());
    let mut all_headers = headers.clone();
    all_headers.extend(shows_claim.then_some("claim"));
    all_headers.extend(shows_timeout.then_some("timeout"));
    let timeout_column = all_headers.len() - 1;
    let services = |record| settings.services(record).unwrap_or_default().join(", ");
    let shows_services = volumes.iter().any(|it| !services(&it.record).is_empty());
    all_headers.extend(shows_services.then_some("services"));
    all_headers.push("last use");
    let mut table = table(&all_headers);
    for volume in volumes {
        let (id, record, usage) = (&volume.id, &volume.record, volume.usage);
        let state = match record.phase.purge_at() {
            Some(at) => format!("removed, kept until {}", utc(at)),
            None if record.phase.is_live() && outages.contains_key(id) => UNAVAILABLE.into(),
            None => shown_phase(record).word().into(),
        };
        let [size, files] = limits(record.quota);
        let mut row = vec![
            record.label(*id),
            state,
            bytes(usage.bytes),
            size,
            usage.files.to_string(),
            files,
            metadata_mode(settings, *id).into(),
            settings.erasure_text(*id).unwrap_or_else(|| "off".into()),
            hosts.of(volume),
        ];
        row.extend(shows_access.then(|| settings.access_text(*id)));
        if let Some(space) = settings.space_of(*id).filter(|_| shows_snapshots) {
            row.push(bytes(space.snapshot_bytes));
            row.push(space.snapshot_limit.map_or("none".into(), bytes));
        }
        if shows_policy {
            row.resize(headers.len() - 1, String::new());
            row.push(
                settings
                    .policies
                    .get(id)
                    .map_or("none".into(), policy::to_text),
            );
        }
        row.resize(headers.len(), String::new());
        row.extend(settings.claims.get(id).map(|it| it.name.clone()));
        if shows_timeout {
            row.resize(timeout_column, String::new());
            row.push(settings.timeout_text(*id).unwrap_or("default".into()));
        }
        if shows_services {
            row.resize(all_headers.len() - 2, String::new());
            row.push(escaped(&services(record)).to_string());
        }
        row.resize(all_headers.len() - 1, String::new());
        row.push(last_use(volume, settings.last_uses.get(id)));
        table.add_row(row);
    }
    table.to_string() + incomplete_note(settings.space.as_ref().filter(|_| shows_snapshots))
}
