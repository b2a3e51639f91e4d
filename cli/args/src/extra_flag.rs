//! Flags for commands whose option types are released. These have only public fields, so a new field would break the
//! code that constructs them.
//!
//! Such a command declares the flag with `#[command(arg = ...)]`, and its value is a flattened field of
//! [`Invocation`](crate::Invocation).

use clap::ArgMatches;

/// Implements clap's traits for a flattened field of `Invocation`. `$read` gets the selected subcommand's matches, and
/// runs for every command.
macro_rules! extra_flag {
    ($type:ty, $read:expr) => {
        impl clap::FromArgMatches for $type {
            fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
                let read: fn(&clap::ArgMatches) -> Self = $read;
                Ok(read($crate::extra_flag::selected(matches)))
            }

            fn update_from_arg_matches(
                &mut self,
                matches: &clap::ArgMatches,
            ) -> Result<(), clap::Error> {
                Self::from_arg_matches(matches).map(|value| *self = value)
            }
        }

        impl clap::Args for $type {
            fn augment_args(command: clap::Command) -> clap::Command {
                command
            }

            fn augment_args_for_update(command: clap::Command) -> clap::Command {
                command
            }
        }
    };
}
pub(crate) use extra_flag;

/// The matches of the innermost subcommand.
pub(crate) fn selected(matches: &ArgMatches) -> &ArgMatches {
    matches
        .subcommand()
        .map_or(matches, |(_, inner)| selected(inner))
}

/// `None` if the flag was not given, or the command has no such flag of that type.
pub(crate) fn value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    matches.try_get_one(id).ok().flatten().cloned()
}
