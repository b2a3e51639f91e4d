//! A volume's options as values, and the effect of a declared option on them.

use std::cell::RefCell;
use std::time::Duration;

use clap::{FromArgMatches as _, Subcommand as _};
use polyfs_command_line::volume_options::{Create, VolumeCommand};
use polyfs_schema::host::UnappliedCause;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::schedule::Schedule;
use polyfs_schema::volume::{Quota, Setting, VolumeSettings};
use polyfs_supervisor::options::create_command;

thread_local! {
    /// Building it takes far longer than parsing an option.
    static PARSER: RefCell<clap::Command> = VolumeCommand::augment_subcommands(clap::Command::new("volume")).into();
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct VolumeState {
    pub(super) quota: Quota,
    pub(super) settings: VolumeSettings,
    pub(super) schedule: Schedule,
    pub(super) erasure_after: Option<Duration>,
    pub(super) snapshot_limit: Option<u64>,
    pub(super) policy: Policy,
    /// The uid, gid and mode that it was created with, unless a recovery has lost them.
    pub(super) root: Option<(u32, u32, u16)>,
    pub(super) snapshot_bytes: u64,
    /// The cluster's setting.
    pub(super) default_replicas: usize,
}

impl VolumeState {
    /// The state after the option is applied.
    pub(super) fn with(&self, key: &str, value: &str) -> Result<Self, UnappliedCause> {
        let words = create_command("volume", &[(key.into(), value.into())].into());
        let words = words.map_err(|_| UnappliedCause::UnknownOption)?;
        self.with_flag(key, words)
            .ok_or(UnappliedCause::InvalidValue)
    }

    fn with_flag(&self, key: &str, words: Vec<String>) -> Option<Self> {
        let matches = PARSER
            .with_borrow_mut(|it| it.try_get_matches_from_mut(words))
            .ok()?;
        let matches = matches.subcommand_matches("create")?;
        let create = Create::from_arg_matches(matches).ok()?;
        let (given, modes, mut new) = (create.options(), create.modes, self.clone());
        match key {
            "size" => new.quota.bytes = given.size,
            "files" => new.quota.files = given.files,
            _ => {}
        }
        new.settings = modes.choices(create.snapshots).over(new.settings);
        new.policy = modes.policy(&create.policy).over(new.policy);
        new.schedule = modes.schedule.unwrap_or(new.schedule);
        new.erasure_after = modes.erasure_after.map_or(new.erasure_after, |it| it.0);
        new.snapshot_limit = create.snapshots.limit.map_or(new.snapshot_limit, |it| it.0);
        if let Some((uid, gid, mode)) = &mut new.root {
            *uid = given.uid.unwrap_or(*uid);
            *gid = given.gid.unwrap_or(*gid);
            *mode = given.mode.unwrap_or(*mode);
        }
        Some(new)
    }

    /// Why only the operator may make the change to `new`.
    pub(super) fn objection(&self, new: &Self) -> Option<UnappliedCause> {
        let mut rules = self.schedule.0.iter();
        let keeps_fewer = rules.any(|(interval, count)| new.schedule.0.get(interval) < Some(count));
        let [old_limit, limit] = [self, new].map(|it| it.snapshot_limit.unwrap_or(u64::MAX));
        // The measurement lags, so the snapshots of a running schedule may already exceed the limit.
        let may_exceed = !self.schedule.0.is_empty() || self.snapshot_bytes > limit;
        if new.root != self.root {
            Some(UnappliedCause::CreationOnly)
        } else if new.copies() < self.copies() {
            Some(UnappliedCause::DropsCopies)
        } else if keeps_fewer || (limit < old_limit && may_exceed) {
            Some(UnappliedCause::DropsSnapshots)
        } else if self.is_exclusive() && !new.is_exclusive() {
            Some(UnappliedCause::Refused(
                "it would admit several writers".into(),
            ))
        } else {
            None
        }
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.settings.has(Setting::Exclusive)
    }

    fn copies(&self) -> usize {
        match self.policy.replicas {
            Replicas::Default => self.default_replicas,
            Replicas::Count(count) => count.into(),
            Replicas::All => usize::MAX,
        }
    }
}

/// The value that a deleted option returns to. The others stay, because their defaults depend on the volume's history.
pub(super) fn default_value(key: &str) -> Option<&'static str> {
    match key {
        "size" | "files" | "schedule" | "snapshot-limit" => Some("none"),
        "erasure-after" => Some("off"),
        "notify" => Some("on"),
        "replicas" | "timeout" => Some("default"),
        "disks" => Some("any"),
        _ => None,
    }
}
