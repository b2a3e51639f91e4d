//! `polyfs volume`: runs the commands and prints their results.

pub(crate) mod arguments;
mod copy;
mod creation;
mod export;
pub(crate) mod host_names;
mod import;
pub(crate) mod policy;
pub(crate) mod recreated;
mod release;
mod rename;
pub(crate) mod replacement;
pub(crate) mod services;
pub(crate) mod snapshot_limit;
pub(crate) mod space;
pub(crate) mod status;
mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::volume;
use polyfs_access::volume::clones::{self, Progress};
use polyfs_access::volume::erasure::{self, ErasureError};
use polyfs_access::volume::staging::shown_phase;
use polyfs_cli_support::format::{bytes, utc};
use polyfs_cli_support::output;
use polyfs_command_line::CommonOptions;
use polyfs_command_line::policy_flags::PolicyFlags;
use polyfs_command_line::snapshot_flags::Visibility;
use polyfs_command_line::volume_options::{
    CloneVolume, Create, ErasureAfter, Modes, Rename, VolumeCommand, bare_name,
};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::pool::Policy;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::claim::{Claim, is_claim_name};
use polyfs_schema::volume::declaration::Declaration;
use polyfs_schema::volume::space::{SpaceStatus, VolumeSpace};
use polyfs_schema::volume::{
    CloneRecord, MountTimeout, Phase, Quota, ReleaseScope, Setting, VolumeError, VolumeInfo,
    VolumeRecord, VolumeSettings,
};
use serde::Serialize;
use serde_json::{Value, json};

use self::creation::{clone, create};
use self::policy::{Placement, PlacementRow, PolicyRow};
use self::snapshot_limit::LimitWarning;
use self::space::SpaceSummary;
use self::table::{UNAVAILABLE, to_table};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::{failure, report};
use crate::transfer::outage;

/// The options and figures of all volumes that are not in their records.
pub(crate) struct Settings {
    flags: BTreeMap<VolumeId, VolumeSettings>,
    level: Level,
    erasure: BTreeMap<VolumeId, Duration>,
    pub(crate) policies: BTreeMap<VolumeId, Policy>,
    pub(crate) claims: BTreeMap<VolumeId, Claim>,
    declarations: BTreeMap<VolumeId, Declaration>,
    /// The host that holds each exclusive volume.
    writers: BTreeMap<VolumeId, String>,
    /// `None` until it is fetched.
    pub(crate) space: Option<SpaceStatus>,
    /// Only `volume list` and `show` fetch these two.
    reports: Option<services::Reports>,
    last_uses: BTreeMap<VolumeId, Timestamp>,
}

impl Settings {
    pub(crate) async fn fetch(access: &ClusterAccess) -> Result<Self, VolumeError> {
        let (flags, erasure, policies, claims, declarations, space) = tokio::try_join!(
            volume::settings(access),
            erasure::policies(access),
            volume::policy::list(access),
            volume::claims::list(access),
            volume::declarations::list(access),
            volume::space::status(access)
        )?;
        let writers = match flags.values().any(|it| it.has(Setting::Exclusive)) {
            true => volume::writers(access).await?,
            false => BTreeMap::new(),
        };
        Ok(Self {
            flags,
            level: access.links().gate().level().unwrap_or(Level::BASE),
            erasure,
            policies,
            claims,
            declarations,
            writers,
            space: Some(space),
            reports: None,
            last_uses: BTreeMap::new(),
        })
    }

    fn services(&self, record: &VolumeRecord) -> Option<Vec<String>> {
        let all = services::services_of(self.reports.as_ref()?, &record.name).into_iter();
        Some(all.filter(|_| record.phase.is_live()).cloned().collect())
    }

    fn space_of(&self, id: VolumeId) -> Option<&VolumeSpace> {
        self.space.as_ref()?.volumes.get(&id)
    }

    fn snapshot_limit(&self, id: VolumeId) -> Option<u64> {
        self.space_of(id)?.snapshot_limit
    }

    fn limit_warning(&self, volume: &VolumeInfo) -> Option<LimitWarning> {
        LimitWarning::of(&volume.record.name, self.space_of(volume.id)?)
            .filter(|_| volume.is_live())
    }

    fn warn_of_unused_erasure(&self, volume: &VolumeInfo) {
        let forbids = self
            .policies
            .get(&volume.id)
            .is_some_and(|it| !it.allows_sealing());
        if forbids && volume.is_live() && self.erasure.contains_key(&volume.id) {
            output::notice(
                "warning: --erasure-after has no effect with --disks, or with --replicas other than 3 or default",
            );
        }
    }

    fn is_exclusive(&self, id: VolumeId) -> bool {
        self.flags
            .get(&id)
            .is_some_and(|it| it.has(Setting::Exclusive))
    }

    fn notifies(&self, id: VolumeId) -> bool {
        let flags = self.flags.get(&id).copied().unwrap_or_default();
        flags.notifies(self.level)
    }

    /// Names the option only if it was chosen.
    fn notify_text(&self, id: VolumeId) -> &'static str {
        match self.flags.get(&id) {
            Some(it) if it.has(Setting::Notify) => ", notify",
            Some(it) if it.has(Setting::NoNotify) => ", notify: off",
            _ => "",
        }
    }

    /// `None` for the default.
    fn timeout_text(&self, id: VolumeId) -> Option<String> {
        let timeout = self.flags.get(&id)?.timeout();
        (timeout != MountTimeout::DEFAULT).then(|| timeout.to_string())
    }

    fn snapshot_dir(&self, id: VolumeId) -> Visibility {
        Visibility::of(self.flags.get(&id).copied().unwrap_or_default())
    }

    fn access_text(&self, id: VolumeId) -> String {
        match self.writers.get(&id) {
            Some(host) => format!("exclusive to {host}"),
            None if self.is_exclusive(id) => "exclusive".into(),
            None => "shared".into(),
        }
    }

    /// A volume's erasure policy in the largest unit that divides it.
    fn erasure_text(&self, id: VolumeId) -> Option<String> {
        let seconds = self.erasure.get(&id)?.as_secs();
        let mut units = [(86_400, "d"), (3600, "h"), (60, "m"), (1, "s")].into_iter();
        let (unit, name) = units.find(|(unit, _)| seconds.is_multiple_of(*unit))?;
        Some(format!("{}{name}", seconds / unit))
    }
}

/// All volumes with their settings.
pub(crate) struct Listing {
    pub(crate) volumes: Vec<VolumeInfo>,
    pub(crate) settings: Settings,
}

impl Listing {
    pub(crate) async fn fetch(access: &ClusterAccess) -> Result<Self, VolumeError> {
        Ok(Self {
            volumes: volume::list(access).await?,
            settings: Settings::fetch(access).await?,
        })
    }

    async fn fetch_with_reports(access: &ClusterAccess) -> Result<Self, VolumeError> {
        let mut listing = Self::fetch(access).await?;
        listing.settings.reports = Some(services::reports(access).await?);
        listing.settings.last_uses = volume::last_uses(access).await?;
        Ok(listing)
    }

    pub(crate) fn space(&self) -> Option<SpaceSummary> {
        self.settings.space.as_ref().map(SpaceSummary::new)
    }

    pub(crate) fn limit_warnings(&self) -> Vec<LimitWarning> {
        let all = self.volumes.iter();
        all.filter_map(|it| self.settings.limit_warning(it))
            .collect()
    }

    pub(crate) fn rows(&self) -> Vec<VolumeRow> {
        self.volumes
            .iter()
            .map(|it| to_row(it, &self.settings))
            .collect()
    }
}

fn is_deferred(settings: &Settings, id: VolumeId) -> bool {
    settings
        .flags
        .get(&id)
        .is_some_and(|it| it.has(Setting::DeferredMetadata))
}

fn metadata_mode(settings: &Settings, id: VolumeId) -> &'static str {
    if is_deferred(settings, id) {
        "deferred"
    } else if (settings.flags.get(&id)).is_some_and(|it| it.has(Setting::ReplicatedMetadata)) {
        "replicated"
    } else {
        "durable"
    }
}

pub(crate) fn run(command: &VolumeCommand) -> anyhow::Result<()> {
    arguments::check(command)?;
    let common = match command {
        VolumeCommand::Import(options) => {
            return report(&options.create.target.common, import::run(options));
        }
        VolumeCommand::Export(options) => return export::run(options),
        VolumeCommand::Copy(options) => return copy::run(options),
        VolumeCommand::List { common, .. } | VolumeCommand::Clone(CloneVolume { common, .. }) => {
            common
        }
        VolumeCommand::Create(Create { target, .. })
        | VolumeCommand::Rename(Rename { target, .. })
        | VolumeCommand::Show { target }
        | VolumeCommand::Release { target }
        | VolumeCommand::Set { target, .. }
        | VolumeCommand::Remove { target, .. }
        | VolumeCommand::Restore { target, .. } => &target.common,
    };
    report(common, cluster::block_on(execute(command, common)))
}

/// Returns the result as JSON and as text.
async fn execute(
    command: &VolumeCommand,
    common: &CommonOptions,
) -> anyhow::Result<(Value, String)> {
    let access = &cluster::reach(&common.cluster).await?;
    let limit = command.snapshot_flags().limit;
    let changed = match command {
        VolumeCommand::Import(_) | VolumeCommand::Export(_) | VolumeCommand::Copy(_) => {
            unreachable!("`run` passes these to their own modules")
        }
        VolumeCommand::List { all, .. } => {
            let mut listing = Listing::fetch_with_reports(access).await?;
            let volumes = &mut listing.volumes;
            if !common.json {
                table::note_removed(volumes);
            }
            volumes.retain(|it| *all || it.is_live());
            volumes.sort_by(|a, b| a.record.name.cmp(&b.record.name));
            // The agents list the volumes often, and need no table.
            let text = match common.json {
                true => String::new(),
                false => to_table(access, &listing).await,
            };
            return Ok((json!(listing.rows()), text));
        }
        VolumeCommand::Show { target } => return show(access, &target.name).await,
        VolumeCommand::Release { target } => return release::run(access, &target.name).await,
        VolumeCommand::Clone(options) => {
            check_erasure(access, &options.name, &options.modes).await?;
            snapshot_limit::check(access, &options.name, limit).await?;
            let new = snapshot_limit::set(access, clone(access, options).await?, limit).await?;
            set_erasure(access, new, &options.modes).await?
        }
        VolumeCommand::Create(options) => {
            check_erasure(access, &options.target.name, &options.modes).await?;
            snapshot_limit::check(access, &options.target.name, limit).await?;
            let new = snapshot_limit::set(access, create(access, options).await?, limit).await?;
            set_erasure(access, new, &options.modes).await?
        }
        VolumeCommand::Set {
            target,
            limits,
            modes,
            snapshots,
            policy,
        } => {
            if modes.exclusive() == Some(true) {
                // Its one writer fences the absent ones anyway, and a dead host must not delay a failover.
                release::on_agent_host(access, &target.name, ReleaseScope::AllHosts).await?;
            }
            let found = volume::find(access, &target.name).await?;
            let found = set_policy(access, found, policy, modes).await?;
            let found = set_erasure(access, found, modes).await?;
            let mut found = snapshot_limit::set(access, found, limit).await?;
            if let Some(schedule) = &modes.schedule {
                found = volume::schedule::set(access, &found, schedule).await?;
            }
            let found = volume::change_settings(access, &found, &modes.choices(*snapshots)).await?;
            let quota = limits.over(found.record.quota);
            match limits.size.or(limits.files) {
                Some(_) => volume::set_quota(access, &found, quota).await?,
                None => found,
            }
        }
        VolumeCommand::Remove { target, now } => {
            services::check(access, &target.name).await?;
            release::on_agent_host(access, &target.name, ReleaseScope::ReachableHosts).await?;
            let removed = volume::remove(access, &target.name, *now).await?;
            copy::release_snapshots(access, &removed).await;
            removed
        }
        VolumeCommand::Rename(options) => rename::rename(access, options).await?,
        VolumeCommand::Restore { target, new_name } => {
            volume::restore(
                access,
                &target.name,
                new_name.as_deref().unwrap_or(bare_name(&target.name)),
            )
            .await?
        }
    };
    conclude(access, command, &changed).await
}

/// The result of a command that has changed a volume. It fails if the volume cannot move to the policy that it was given.
async fn conclude(
    access: &ClusterAccess,
    command: &VolumeCommand,
    changed: &VolumeInfo,
) -> anyhow::Result<(Value, String)> {
    let outage = match changed.is_live() {
        true => outage::lasting(access, changed.id).await,
        false => None,
    };
    if let Some(outage) = &outage {
        if matches!(command, VolumeCommand::Set { policy, .. } if !policy.is_empty()) {
            let text = format!("the policy is stored, but has no effect while {outage}");
            return Err(failure("unavailable", text));
        }
        output::notice(&format!("warning: {outage}"));
    }
    if let Some((text, _)) = status::quota_warning(changed) {
        output::notice(&format!(
            "warning: {text}; delete files, or raise --size or --files; see `polyfs volume set --help`"
        ));
    }
    let settings = Settings::fetch(access).await?;
    if let Some(warning) = settings.limit_warning(changed) {
        output::notice(&format!(
            "warning: {warning}; remove snapshots, or raise --snapshot-limit"
        ));
    }
    settings.warn_of_unused_erasure(changed);
    let note = match command.snapshot_flags().visibility {
        Some(Visibility::Root) => "; .snapshots is only for root",
        Some(Visibility::Off) => "; .snapshots is off",
        Some(Visibility::On) => "; .snapshots is on",
        None => "",
    };
    Ok((
        json!({ "done": true, "volume": to_row(changed, &settings) }),
        summary(changed, &settings, outage.is_none()) + note,
    ))
}

/// Looks the volume up in the list, because only that waits for usage reports after a failover.
async fn show(access: &ClusterAccess, label: &str) -> anyhow::Result<(Value, String)> {
    let mut listing = Listing::fetch_with_reports(access).await?;
    let names: BTreeMap<_, _> = listing
        .volumes
        .iter()
        .map(|it| (it.id, it.record.name.clone()))
        .collect();
    let label = match is_claim_name(label) {
        true => volume::find(access, label).await?.record.name,
        false => label.to_owned(),
    };
    listing.volumes.retain(|it| it.record.label(it.id) == label);
    let Some(volume) = listing.volumes.first() else {
        return Err(VolumeError::NotFound(label).into());
    };
    // A recovered volume has lost its origin with its creation time.
    let records = clones::records(access)
        .await
        .ok()
        .filter(|_| volume.record.created.is_some());
    let mut row = to_row(volume, &listing.settings);
    row.placement = Placement::fetch_row(access, volume.id).await;
    let placement = row
        .placement
        .as_ref()
        .map_or_else(String::new, PlacementRow::to_text);
    let details = VolumeDetails {
        row,
        origin: records.and_then(|it| origin(volume.id, &it, &names)),
    };
    let json = json!({ "done": true, "volume": details });
    Ok((json, to_table(access, &listing).await + &placement))
}

/// Names the volume that `id` was cloned from, if any. `None` if that is deleted, or a restore has moved either name.
fn origin(
    id: VolumeId,
    records: &BTreeMap<VolumeId, CloneRecord>,
    names: &BTreeMap<VolumeId, String>,
) -> Option<Value> {
    let Some(record) = records.get(&id) else {
        return Some(json!({ "volume": null }));
    };
    let source = record.origin.volume;
    let is_restored = records.iter().any(|(copy, it)| {
        it.restores
            .is_some_and(|first| [id, source].contains(copy) || first == source)
    });
    let name = names.get(&source).filter(|_| !is_restored)?;
    Some(json!({ "volume": name }))
}

/// Refuses an erasure policy before the volume is created. A repeated command may add a missing one.
async fn check_erasure(
    access: &ClusterAccess,
    name: &str,
    modes: &Modes,
) -> Result<(), ErasureError> {
    let Some(ErasureAfter(wanted)) = modes.erasure_after else {
        return Ok(());
    };
    let current = match volume::find(access, name).await {
        Ok(found) if found.record.phase == Phase::Ready => {
            erasure::policies(access).await?.remove(&found.id)
        }
        Ok(_) | Err(VolumeError::NotFound(_)) => None,
        Err(error) => return Err(error.into()),
    };
    match current {
        _ if current == wanted => Ok(()),
        Some(_) => Err(VolumeError::Exists(name.into()).into()),
        None => erasure::check_cluster(access).await,
    }
}

async fn set_policy(
    access: &ClusterAccess,
    found: VolumeInfo,
    typed: &PolicyFlags,
    modes: &Modes,
) -> anyhow::Result<VolumeInfo> {
    let current = volume::policy::get(access, found.id).await?;
    match modes.policy(typed).change(current.clone()) {
        // The rest of a preset is useful without a policy.
        Some(_) if current.is_none() && typed.change(None).is_none() => {
            let error = VolumeError::NoPolicy(found.record.name.clone());
            output::notice(&format!("warning: --local is not set: {error}"));
            Ok(found)
        }
        Some(new) => {
            policy::check(&found.record.name, &new)?;
            let changed = volume::policy::set(access, &found, new.clone()).await?;
            policy::warn(access, Some(&new)).await;
            Ok(changed)
        }
        None => Ok(found),
    }
}

async fn set_erasure(
    access: &ClusterAccess,
    volume: VolumeInfo,
    modes: &Modes,
) -> Result<VolumeInfo, ErasureError> {
    match modes.erasure_after {
        Some(ErasureAfter(after)) => erasure::set(access, &volume.record.name, after).await,
        None => Ok(volume),
    }
}

/// Shows the progress of a clone on a terminal, until it is dropped.
pub(crate) fn progress_bar(common: &CommonOptions) -> impl Fn(Progress) + Sync + use<> {
    let bar = polyfs_cli_support::progress::start("cloning", "{pos}/{len} files", common.json);
    move |progress: Progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    }
}

/// A size for a flag, in the largest unit that divides it.
fn exact_size(size: u64) -> String {
    let mut best: (u64, String) = (1, String::new());
    for (power, prefix) in (1_u32..).zip(["K", "M", "G", "T", "P"]) {
        for (unit, infix) in [(1000_u64.pow(power), ""), (1024_u64.pow(power), "i")] {
            if size.is_multiple_of(unit) {
                best = (unit, format!("{prefix}{infix}"));
            }
        }
    }
    format!("{} {}B", size / best.0, best.1)
}

fn limits(quota: Quota) -> [String; 2] {
    [
        quota.bytes.map(bytes),
        quota.files.map(|count| count.to_string()),
    ]
    .map(|limit| limit.unwrap_or_else(|| "none".into()))
}

fn summary(volume: &VolumeInfo, settings: &Settings, is_available: bool) -> String {
    let (name, [size, files]) = (&volume.record.name, limits(volume.record.quota));
    match volume.record.phase.purge_at() {
        Some(at) => format!(
            "volume {name} is removed; `polyfs volume restore {name}` brings it back until {}",
            utc(at)
        ),
        None if volume.is_live() => {
            let mode = metadata_mode(settings, volume.id);
            let exclusive = if settings.is_exclusive(volume.id) {
                ", exclusive"
            } else {
                ""
            };
            let notify = settings.notify_text(volume.id);
            let timeout = settings
                .timeout_text(volume.id)
                .map(|limit| format!(", timeout: {limit}"))
                .unwrap_or_default();
            let erasure = settings
                .erasure_text(volume.id)
                .map(|after| format!(", erasure after: {after}"))
                .unwrap_or_default();
            let snapshots = settings
                .snapshot_limit(volume.id)
                .map(|limit| format!(", snapshot limit: {}", bytes(limit)))
                .unwrap_or_default();
            let policy = settings
                .policies
                .get(&volume.id)
                .map(|it| format!("; policy: {}", policy::to_text(it)))
                .unwrap_or_default();
            let state = match is_available {
                true => shown_phase(&volume.record).word(),
                false => UNAVAILABLE,
            };
            format!(
                "volume {name} is {state} (size limit: {size}, file limit: {files}, metadata: {mode}{exclusive}{notify}{timeout}{erasure}{snapshots}){policy}"
            )
        }
        None => format!("volume {name} is removed, and its data is being deleted"),
    }
}

/// A volume in the output of `--json`.
#[derive(Clone, Serialize)]
pub(crate) struct VolumeRow {
    pub(crate) name: String,
    pub(crate) id: VolumeId,
    pub(crate) claim: Option<String>,
    pub(crate) state: &'static str,
    pub(crate) size: Option<u64>,
    pub(crate) files: Option<u64>,
    pub(crate) metadata: &'static str,
    pub(crate) exclusive: bool,
    pub(crate) notify: bool,
    pub(crate) writer: Option<String>,
    pub(crate) timeout: Option<String>,
    pub(crate) erasure_after_seconds: Option<u64>,
    pub(crate) policy: Option<PolicyRow>,
    /// Only `volume show` and `status` fetch it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) placement: Option<PlacementRow>,
    pub(crate) root: Option<RootRow>,
    pub(crate) used_bytes: u64,
    pub(crate) used_files: u64,
    pub(crate) file_bytes: Option<u64>,
    pub(crate) snapshot_bytes: Option<u64>,
    pub(crate) snapshot_limit: Option<u64>,
    pub(crate) snapshot_dir: bool,
    pub(crate) snapshot_dir_access: &'static str,
    pub(crate) declared: Option<Declaration>,
    pub(crate) mounts: Vec<String>,
    /// Only `volume list` and `show` fetch these three.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_unmounted: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) services: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_copies: Option<Vec<String>>,
    pub(crate) created: Option<String>,
    pub(crate) purge_at: Option<String>,
}

#[derive(Clone, Serialize)]
pub(crate) struct RootRow {
    uid: u32,
    gid: u32,
    mode: String,
}

/// The output of `polyfs volume show`.
#[derive(Serialize)]
struct VolumeDetails {
    #[serde(flatten)]
    row: VolumeRow,
    origin: Option<Value>,
}

pub(crate) fn to_row(
    VolumeInfo {
        id,
        record,
        usage,
        mounts,
    }: &VolumeInfo,
    settings: &Settings,
) -> VolumeRow {
    VolumeRow {
        name: record.name.clone(),
        id: *id,
        claim: settings.claims.get(id).map(|it| it.name.clone()),
        state: shown_phase(record).word(),
        size: record.quota.bytes,
        files: record.quota.files,
        metadata: metadata_mode(settings, *id),
        exclusive: settings.is_exclusive(*id),
        notify: settings.notifies(*id),
        writer: settings.writers.get(id).cloned(),
        timeout: settings.timeout_text(*id),
        erasure_after_seconds: settings.erasure.get(id).map(Duration::as_secs),
        policy: settings.policies.get(id).map(PolicyRow::new),
        placement: None,
        // A recovered volume has lost these options with its creation time.
        root: record.created.map(|_| RootRow {
            uid: record.root.uid,
            gid: record.root.gid,
            mode: format!("{:04o}", record.root.mode),
        }),
        used_bytes: usage.bytes,
        used_files: usage.files,
        file_bytes: settings.space_of(*id).map(|it| it.file_bytes),
        snapshot_bytes: settings.space_of(*id).map(|it| it.snapshot_bytes),
        snapshot_limit: settings.snapshot_limit(*id),
        snapshot_dir: settings.snapshot_dir(*id) != Visibility::Off,
        snapshot_dir_access: settings.snapshot_dir(*id).word(),
        declared: settings.declarations.get(id).cloned(),
        mounts: mounts.clone(),
        last_unmounted: settings.last_uses.get(id).copied().map(utc),
        services: settings.services(record),
        local_copies: (settings.reports.as_ref())
            .map(|it| services::local_copies(it, &record.name)),
        created: record.created.map(utc),
        purge_at: record.phase.purge_at().map(utc),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn limits_have_the_units_of_usage() {
        let (bytes, files) = (Some(20_000_000), None);
        assert_eq!(
            super::limits(super::Quota { bytes, files }),
            ["19 MiB", "none"]
        );
    }

    #[test]
    fn a_size_for_a_flag_is_exact() {
        for text in ["20 GB", "32 MiB", "1500 MB", "2 TiB", "9001 B"] {
            assert_eq!(
                super::exact_size(polyfs_command_line::units::size(text).unwrap()),
                text
            );
        }
    }

    #[test]
    fn an_origin_is_named_only_if_it_is_certain() {
        use polyfs_schema::snapshot::{Era, VolumeEra};

        use super::{BTreeMap, CloneRecord, VolumeId, json, origin};

        let (db, copy) = (VolumeId(2), VolumeId(3));
        let record = |restores| CloneRecord {
            origin: VolumeEra {
                volume: db,
                era: Era(1),
            },
            restores,
            is_copied: true,
        };
        let names = BTreeMap::from([(db, "db".to_owned())]);
        let mut records = BTreeMap::from([(copy, record(None))]);
        assert_eq!(origin(db, &records, &names), Some(json!({"volume": null})));
        assert_eq!(
            origin(copy, &records, &names),
            Some(json!({"volume": "db"}))
        );
        assert_eq!(origin(copy, &records, &BTreeMap::new()), None);
        records.insert(VolumeId(4), record(Some(db)));
        assert_eq!(origin(copy, &records, &names), None);
        assert_eq!(origin(VolumeId(4), &records, &names), None);
    }
}
