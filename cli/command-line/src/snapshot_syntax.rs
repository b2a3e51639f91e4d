//! Parses `VOLUME@SNAPSHOT` for the commands that also take the two names separately.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, Error, FromArgMatches};

use crate::CommonOptions;
use crate::snapshot_options::SnapshotTarget;
use crate::volume_options::{MountTree, any_sources, name, snapshot_name, source, subdir};

#[derive(Args)]
struct TargetArguments {
    /// The snapshot, such as db@before-upgrade, or db,wal@before-upgrade for several volumes at one instant. Names have letters, digits, '_', '.' and '-'.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = any_sources)]
    volume: (String, Option<String>),
    /// The snapshot's name, if the first argument names only the volume.
    #[arg(value_name = "SNAPSHOT", value_parser = snapshot_name)]
    name: Option<String>,
    #[command(flatten)]
    common: CommonOptions,
}

impl TargetArguments {
    fn resolve(self) -> Result<SnapshotTarget, Error> {
        let (volume, suffix) = self.volume;
        let name = one_name("snapshots", suffix, self.name)?.ok_or_else(|| {
            let message = format!("the snapshot's name is missing; write {volume}@SNAPSHOT");
            Error::raw(ErrorKind::MissingRequiredArgument, message)
        })?;
        Ok(SnapshotTarget {
            volume,
            name,
            common: self.common,
        })
    }
}

#[derive(Args)]
struct TreeArguments {
    /// The volume to mount, or VOLUME@SNAPSHOT [default: the token's volume, or `default`].
    #[arg(long, value_name = "NAME", value_parser = source)]
    volume: Option<(String, Option<String>)>,
    /// Mount this snapshot of the volume, or VOLUME@SNAPSHOT. Snapshots are read-only.
    #[arg(long, value_name = "NAME", value_parser = qualified_snapshot)]
    snapshot: Option<(Option<String>, String)>,
    /// Mount only this existing directory of the volume.
    #[arg(long, value_name = "PATH", value_parser = PathBufValueParser::new().try_map(subdir))]
    subdir: Option<PathBuf>,
}

impl TreeArguments {
    fn resolve(self) -> Result<MountTree, Error> {
        let (volume, suffix) = self.volume.unzip();
        let (prefix, snapshot) = self.snapshot.unzip();
        Ok(MountTree {
            volume: one_name("volumes", volume, prefix.flatten())?,
            snapshot: one_name("snapshots", suffix.flatten(), snapshot)?,
            subdir: self.subdir,
        })
    }
}

/// Parses `[VOLUME@]SNAPSHOT`.
pub fn qualified_snapshot(text: &str) -> Result<(Option<String>, String), String> {
    match text.split_once('@') {
        Some((volume, snapshot)) => Ok((Some(name(volume)?), snapshot_name(snapshot)?)),
        None => Ok((None, snapshot_name(text)?)),
    }
}

/// The name that either of two arguments gives. Fails if they differ.
pub fn one_name(
    kind: &str,
    first: Option<String>,
    second: Option<String>,
) -> Result<Option<String>, Error> {
    match (first, second) {
        (Some(first), Some(second)) if first != second => Err(Error::raw(
            ErrorKind::ArgumentConflict,
            format!("two {kind} are named, {first} and {second}; name one, as VOLUME@SNAPSHOT"),
        )),
        (first, second) => Ok(first.or(second)),
    }
}

/// Makes clap parse `$options` by resolving `$arguments`. The derive cannot fill two fields from one argument.
macro_rules! parse_through {
    ($options:ty, $arguments:ty) => {
        impl Args for $options {
            fn group_id() -> Option<clap::Id> {
                <$arguments>::group_id()
            }

            fn augment_args(command: Command) -> Command {
                <$arguments>::augment_args(command)
            }

            fn augment_args_for_update(command: Command) -> Command {
                <$arguments>::augment_args_for_update(command)
            }
        }

        impl FromArgMatches for $options {
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
                <$arguments>::from_arg_matches(matches)?.resolve()
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
                Self::from_arg_matches(matches).map(|options| *self = options)
            }
        }
    };
}

parse_through!(SnapshotTarget, TargetArguments);
parse_through!(MountTree, TreeArguments);

#[cfg(test)]
mod tests {
    use crate::snapshot_options::SnapshotCommand::{Create, Remove, Restore};
    use crate::{Command, parse_line};

    #[test]
    fn every_spelling_names_the_same_snapshot() {
        for line in [
            "polyfs snapshot create db s",
            "polyfs snapshot create db@s",
            "polyfs snapshot rm db@s",
            "polyfs snapshot restore --json db@s",
            "polyfs mount /m --volume db --snapshot s",
            "polyfs mount /m --volume db@s",
            "polyfs mount /m --snapshot db@s",
            "polyfs mount /m --volume db --snapshot db@s",
        ] {
            let names = match parse_line(line).expect(line).command {
                Command::Snapshot(Create(it) | Remove(it) | Restore(it)) => [it.volume, it.name],
                Command::Mount(it) => [it.tree.volume.unwrap(), it.tree.snapshot.unwrap()],
                other => panic!("{other:?}"),
            };
            assert_eq!(names, ["db", "s"], "{line}");
        }
    }

    #[test]
    fn a_missing_or_ambiguous_snapshot_is_a_usage_error() {
        for (line, expected) in [
            ("polyfs snapshot rm db", "write db@SNAPSHOT"),
            ("polyfs snapshot rm db", "Usage: polyfs snapshot remove"),
            ("polyfs snapshot rm db@", "invalid value"),
            ("polyfs snapshot rm @s", "invalid value"),
            ("polyfs snapshot rm db@s@t", "invalid value"),
            ("polyfs snapshot rm db@s t", "two snapshots"),
            (
                "polyfs mount /m --volume db@s --snapshot t",
                "two snapshots",
            ),
            ("polyfs mount /m --volume a --snapshot b@s", "two volumes"),
        ] {
            let error = parse_line(line).expect_err(line);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(expected), "{line}: {error}");
        }
    }
}
