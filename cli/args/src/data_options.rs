//! The data directories of `polyfs node` and the agents, whose released option types cannot hold a list.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

/// A flag of its own, because a path in `--data` may contain commas.
pub(crate) const LIST: &str = "data-list";
const REPEATED: &str = "data";

/// The values of `--data-list` and `--data`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DataOptions {
    /// From `--data-list`, or without `--data` from the environment.
    pub listed: Vec<PathBuf>,
    /// From each `--data`.
    pub repeated: Vec<PathBuf>,
}

impl DataOptions {
    /// All directories, in the order of their ports.
    pub fn all(&self) -> Vec<PathBuf> {
        [self.listed.as_slice(), self.repeated.as_slice()].concat()
    }
}

pub(crate) fn list_flag() -> Arg {
    Arg::new(LIST)
        .long(LIST)
        .env("POLYFS_DATA")
        .value_name("DIR,...")
        .value_delimiter(',')
        .help("One directory on each of this host's data disks, separated by commas")
}

/// Lets `--data` of `polyfs node` be repeated, or replaced by a list.
pub(crate) fn allow_several(node: Command) -> Command {
    node.arg(list_flag()).mut_arg(REPEATED, |flag| {
        flag.action(ArgAction::Append)
            .required(false)
            .required_unless_present(LIST)
            // The derived parser needs a value, which `first` then replaces.
            .default_value("/dev/null")
            .hide_default_value(true)
    })
}

/// The first directory in the matches of `polyfs node`.
pub(crate) fn first(matches: &ArgMatches) -> Result<PathBuf, clap::Error> {
    let text = "--data-list or POLYFS_DATA is empty; pass --data DIR";
    let mut all = DataOptions::from_arg_matches(matches)?.all().into_iter();
    all.next()
        .ok_or_else(|| clap::Error::raw(ErrorKind::MissingRequiredArgument, text))
}

impl FromArgMatches for DataOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if let Some((_, inner)) = matches.subcommand() {
            return Self::from_arg_matches(inner);
        }
        let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let mut options = Self::default();
        if let Ok(Some(paths)) = matches.try_get_many::<PathBuf>(REPEATED)
            && is_typed(REPEATED)
        {
            options.repeated = paths.cloned().collect();
        }
        if let Ok(Some(paths)) = matches.try_get_many::<String>(LIST)
            && (is_typed(LIST) || options.repeated.is_empty())
        {
            let paths = paths.map(|it| it.trim()).filter(|it| !it.is_empty());
            options.listed = paths.map(Into::into).collect();
        }
        Ok(options)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|options| *self = options)
    }
}

// Each command declares the flags itself.
impl Args for DataOptions {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Node, parse_line};

    #[test]
    fn only_the_list_is_split_at_commas() {
        for (flags, wanted) in [
            ("--data a,b --data c", &["a,b", "c"][..]),
            ("--data-list a,b,", &["a", "b"]),
            ("--data c --data-list a,b", &["a", "b", "c"]),
        ] {
            let parsed = parse_line(&format!("polyfs node --listen h {flags}")).unwrap();
            let wanted = Vec::from_iter(wanted.iter().map(PathBuf::from));
            assert_eq!(parsed.data.all(), wanted);
            assert!(
                matches!(parsed.command, crate::Command::Node(Node::Run(it)) if it.data == wanted[0])
            );
        }
        assert!(parse_line("polyfs node --listen h --data-list ,").is_err());
    }
}
