//! Compares declared options with the volume and with its last declaration. Only what differs from both is an edit.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_docker::declared::{Declared, Source};
use polyfs_schema::host::UnappliedCause;
use polyfs_schema::volume::declaration::{Declaration, SNAPSHOT_DIR};
use polyfs_supervisor::options::{DATABASE, FROM, LOCAL, PRESET, is_database};

use super::state::{VolumeState, default_value};

const SOURCE: &str = Source::KEY;

/// What is known about a volume.
#[derive(Default)]
pub(super) struct Context {
    pub(super) state: VolumeState,
    pub(super) last: Option<Declaration>,
    pub(super) created_ms: u64,
    /// Since when this host follows edits. A difference from before may be intended.
    pub(super) since_ms: u64,
    pub(super) now_ms: u64,
    pub(super) has_service: bool,
    /// Only a copy gives such a volume a policy.
    pub(super) lacks_policy: bool,
}

#[derive(Default)]
pub(super) struct Plan {
    /// The options to set.
    pub(super) edits: BTreeMap<String, String>,
    /// Keys and values that are not applied.
    pub(super) warnings: Vec<(String, String, UnappliedCause)>,
    /// The declaration to store. It keeps the last value of each edit, until a later plan finds that edit applied.
    pub(super) record: Option<Declaration>,
}

/// How a declaration relates to the stored one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rank {
    Current,
    /// Another one counts, which its author may not expect.
    Overruled,
    /// A later one has replaced it.
    Superseded,
}

impl Context {
    fn last_value(&self, key: &str) -> Option<&String> {
        self.last.as_ref()?.options.get(key)
    }

    fn last_source(&self) -> Source {
        self.last.as_ref().map(Source::of).unwrap_or_default()
    }

    fn rank(&self, new: &Declared) -> Rank {
        let Some(last) = &self.last else {
            return Rank::Current;
        };
        let is_newer = new.time_ms > last.time_ms;
        let is_owned = self.has_service && last.options.keys().any(|it| it != SOURCE);
        let mut options = new.options.iter().filter(|(key, _)| *key != FROM);
        let agrees =
            options.all(|(key, all)| all.iter().all(|it| self.last_value(key) == Some(it)));
        match (&self.last_source(), &new.source) {
            (_, Source::Creation) => Rank::Superseded,
            (old @ Source::Services(..), source) if old == source => Rank::Current,
            // A Compose project's old container may have other files.
            (old, source) if old == source && new.time_ms >= last.time_ms => Rank::Current,
            (old, source) if old == source && agrees && self.deleted(new).count() == 0 => {
                Rank::Current
            }
            _ if new.options.is_empty() => Rank::Superseded,
            (Source::Services(old, _), Source::Services(swarm, _)) if old != swarm && !is_newer => {
                Rank::Overruled
            }
            (_, Source::Services(..)) => Rank::Current,
            (Source::Services(..), _) if is_owned && is_newer => Rank::Overruled,
            // Docker dates a container before it creates its volume.
            (Source::Creation, _) if agrees => Rank::Current,
            _ if is_newer => Rank::Current,
            // The hosts' clocks differ, so the order is unknown.
            _ if last.time_ms > self.now_ms => Rank::Overruled,
            _ => Rank::Superseded,
        }
    }

    /// The options that the same file had before and that still hold, with their defaults.
    fn deleted<'a>(&'a self, new: &'a Declared) -> impl Iterator<Item = (&'a String, &'a str)> {
        let is_same_file = match (&self.last_source(), &new.source) {
            (Source::Compose(_, old), Source::Compose(_, project)) => old == project,
            (old @ Source::Services(..), source) => old == source,
            _ => false,
        };
        let last = self.last.iter().filter(move |_| is_same_file);
        let deleted = last.flat_map(|it| &it.options).filter(|(key, value)| {
            !new.options.contains_key(*key)
                && self.state.with(key, value).as_ref() == Ok(&self.state)
        });
        deleted.filter_map(|(key, _)| Some((key, default_value(key)?)))
    }

    /// Why a difference is no edit.
    fn unedited(&self, new: &Declared, key: &str, value: &str) -> Option<UnappliedCause> {
        let is_unknown = self.last.is_none() && self.created_ms < self.since_ms;
        let last = self.last_value(key).map(|it| self.state.with(key, it));
        if self.state.settings.is_snapshot_dir_closed() && key.replace('_', "-") == SNAPSHOT_DIR {
            // The upgrade has restricted it before this declaration was recorded.
            None
        } else if is_unknown || new.time_ms < self.since_ms {
            Some(UnappliedCause::PredatesUpgrade)
        } else {
            let is_same = last == Some(self.state.with(key, value));
            (is_same || new.source == Source::Creation).then_some(UnappliedCause::Differs)
        }
    }

    pub(super) fn plan(&self, new: &Declared) -> Plan {
        let new = &expand_preset(new, self.lacks_policy);
        let (rank, mut plan) = (self.rank(new), Plan::default());
        let mut record = self
            .last
            .clone()
            .unwrap_or(Declaration::new(0, BTreeMap::new()));
        record.time_ms = record.time_ms.max(new.time_ms);
        let deleted = BTreeMap::from_iter(self.deleted(new));
        // An option that `docker run` leaves out is not deleted.
        if !matches!(new.source, Source::Container(_)) {
            record
                .options
                .retain(|key, _| new.options.contains_key(key) || deleted.contains_key(key));
        }
        let given = new.options.iter().filter(|(key, _)| *key != FROM);
        let given = given.flat_map(|(key, all)| all.iter().map(move |it| (key, it.as_str())));
        for (key, value) in given.chain(deleted) {
            let mut warn = |cause| plan.warnings.push((key.clone(), value.into(), cause));
            let count = new.options.get(key).map_or(0, |it| it.len());
            let mut settle = || match count {
                0 => drop(record.options.remove(key)),
                _ => drop(record.options.insert(key.clone(), value.into())),
            };
            match self.state.with(key, value) {
                Err(cause) => warn(cause),
                Ok(wanted) if wanted == self.state => settle(),
                // The plugin does this at the container's start, when it can check for other users.
                Ok(wanted) if wanted.is_exclusive() && !self.state.is_exclusive() => settle(),
                Ok(_) if rank == Rank::Superseded => {}
                Ok(_) if rank == Rank::Overruled || count > 1 => {
                    warn(UnappliedCause::ConflictingDeclarations)
                }
                Ok(wanted) => match (
                    self.state.objection(&wanted),
                    self.unedited(new, key, value),
                ) {
                    (objection, Some(cause)) => {
                        settle();
                        warn(objection.unwrap_or(cause));
                    }
                    (Some(cause), None) => warn(cause),
                    (None, None) if new.is_undeployed => warn(UnappliedCause::Refused(
                        "no container has started since the Compose file changed".into(),
                    )),
                    (None, None) => drop(plan.edits.insert(key.clone(), value.into())),
                },
            }
        }
        record
            .options
            .insert(SOURCE.into(), serde_json::json!(new.source).to_string());
        let is_new = rank == Rank::Current && self.last.as_ref() != Some(&record);
        plan.record = (is_new && record.is_valid()).then_some(record);
        plan
    }
}

/// Replaces a valid preset by its options, so that each is compared, overridden and deleted alone. As in
/// `polyfs volume set`, it is useful without `local`.
fn expand_preset(declared: &Declared, lacks_policy: bool) -> Declared {
    let mut expanded = declared.clone();
    if let Some(names) = declared.options.get(PRESET)
        && names.iter().all(|it| is_database(it))
    {
        expanded.options.remove(PRESET);
        for (key, value) in DATABASE {
            if key == LOCAL && lacks_policy {
                continue;
            }
            // A variable leaves the values unknown.
            let values = BTreeSet::from_iter(names.first().map(|_| value.into()));
            expanded.options.entry(key.into()).or_insert(values);
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use UnappliedCause::*;

    use super::*;

    fn stack() -> Source {
        Source::Services("swarm".into(), "shop".into())
    }

    fn container(id: &str) -> Source {
        Source::Container(id.into())
    }

    fn pairs(options: &str) -> impl Iterator<Item = (&str, &str)> {
        options.split(' ').filter_map(|it| it.split_once('='))
    }

    fn volume(options: &str) -> Context {
        let mut context = Context {
            now_ms: 100,
            ..Context::default()
        };
        (context.state.default_replicas, context.state.root) = (3, Some((0, 0, 0o755)));
        for (key, value) in pairs(options) {
            context.state = context.state.with(key, value).unwrap();
        }
        context
    }

    /// Runs three rounds, of which the last must change nothing, and returns its warnings.
    fn deploy(
        it: &mut Context,
        source: Source,
        time_ms: u64,
        options: &str,
    ) -> Vec<UnappliedCause> {
        let mut new = Declared {
            source,
            time_ms,
            ..Declared::default()
        };
        for (key, value) in pairs(options) {
            new.options
                .entry(key.into())
                .or_default()
                .insert(value.into());
        }
        for _ in 0..2 {
            let plan = it.plan(&new);
            for (key, value) in &plan.edits {
                it.state = it.state.with(key, value).unwrap();
            }
            it.last = plan.record.or(it.last.take());
        }
        let plan = it.plan(&new);
        assert!(plan.edits.is_empty() && plan.record.is_none(), "{options}");
        plan.warnings.into_iter().map(|it| it.2).collect()
    }

    #[test]
    fn an_edit_applies_unless_it_loses_something() {
        for (before, after, warning) in [
            (
                "size=1G",
                "size=2G files=5k metadata=deferred snapshot-dir=root",
                None,
            ),
            ("size=1G disks=ssd erasure-after=7d replicas=1", "", None),
            (
                "schedule=hourly:2",
                "schedule=1h:3,daily:7 replicas=all",
                None,
            ),
            ("", "schedule=hourly:2 snapshot-limit=1G", None),
            (
                "schedule=hourly:2",
                "schedule=hourly:1",
                Some(DropsSnapshots),
            ),
            ("schedule=hourly:2", "", Some(DropsSnapshots)),
            (
                "schedule=1h:2",
                "schedule=1h:2 snapshot-limit=1G",
                Some(DropsSnapshots),
            ),
            ("", "replicas=1", Some(DropsCopies)),
            ("replicas=5", "", Some(DropsCopies)),
            ("", "sise=1G", Some(UnknownOption)),
            ("size=1G", "size=big", Some(InvalidValue)),
            ("", "uid=7", Some(CreationOnly)),
            ("size=1G", "size=1G size=2G", Some(ConflictingDeclarations)),
        ] {
            let mut it = volume(before);
            assert_eq!(deploy(&mut it, stack(), 1, before), []);
            assert_eq!(
                deploy(&mut it, stack(), 2, after),
                warning.as_slice(),
                "{after}"
            );
            assert_eq!(
                it.state,
                volume(warning.map_or(after, |_| before)).state,
                "{after}"
            );
        }
    }

    #[test]
    fn a_stack_reopens_the_snapshot_dir_that_the_upgrade_has_restricted() {
        let mut it = volume("snapshot-dir=on");
        (it.since_ms, it.state.settings) = (5, it.state.settings.with_snapshot_dir_closed());
        assert_eq!(deploy(&mut it, stack(), 2, "snapshot-dir=on"), []);
        assert_eq!(it.state, volume("snapshot-dir=on").state);
    }

    #[test]
    fn a_preset_is_edited_as_its_options() {
        let mut it = volume("exclusive=true");
        for (time_ms, (options, expected)) in (1..).zip([
            ("exclusive=true", "exclusive=true"),
            ("for=database", "for=database"),
            ("for=database timeout=5min", "for=database timeout=300s"),
            ("for=Database", "exclusive=true local=true timeout=never"),
            ("", "exclusive=true local=true"),
        ]) {
            assert_eq!(deploy(&mut it, stack(), time_ms, options), []);
            assert_eq!(it.state, volume(expected).state, "{options}");
        }
        assert_eq!(deploy(&mut it, stack(), 9, "for=web"), [InvalidValue]);

        // The plugin makes a shared volume exclusive.
        let mut it = volume("");
        assert_eq!(deploy(&mut it, stack(), 1, "for=database"), []);
        assert_eq!(it.state, volume("local=true timeout=never").state);

        let mut it = volume("");
        it.lacks_policy = true;
        assert_eq!(deploy(&mut it, stack(), 1, "for=database"), []);
        assert_eq!(it.state, volume("timeout=never").state);
    }

    #[test]
    fn an_older_container_undoes_nothing_and_a_service_overrules_a_newer_one() {
        let mut it = volume("size=1G files=5");
        deploy(&mut it, Source::Creation, 2, "size=1G files=5");
        for _ in 0..2 {
            assert_eq!(deploy(&mut it, container("new"), 3, "size=2G"), []);
            assert_eq!(deploy(&mut it, container("old"), 1, "size=1G files=5"), []);
            assert_eq!(it.state, volume("size=2G files=5").state);
        }
        it.has_service = true;
        deploy(&mut it, stack(), 2, "size=3G");
        assert_eq!(
            deploy(&mut it, container("late"), 9, "size=4G"),
            [ConflictingDeclarations]
        );
        let other = Source::Services("other".into(), "shop".into());
        assert_eq!(
            deploy(&mut it, other, 1, "size=5G"),
            [ConflictingDeclarations]
        );
        assert_eq!(it.state, volume("size=3G files=5").state);
    }

    #[test]
    fn a_difference_from_before_the_upgrade_stays_until_that_option_is_edited() {
        let mut it = Context {
            since_ms: 5,
            ..volume("size=9G")
        };
        deploy(&mut it, container("first"), 1, "");
        assert_eq!(deploy(&mut it, stack(), 2, "size=1G"), [PredatesUpgrade]);
        assert_eq!(
            deploy(&mut it, stack(), 6, "size=1000MB files=5"),
            [Differs]
        );
        assert_eq!(it.state, volume("size=9G files=5").state);
        assert_eq!(deploy(&mut it, stack(), 7, "size=2G"), []);
        assert_eq!(it.state, volume("size=2G").state);
    }
}
