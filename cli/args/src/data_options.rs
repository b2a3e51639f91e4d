//! The data directories of `polyfs node` and the agents, whose released option types cannot hold a list.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use polyfs_command_line::data_options::host_path;

use crate::extra_flag::{extra_flag, value};

/// A flag of its own, because a path in `--data` may contain commas.
pub(crate) const LIST: &str = "data-list";
const REPEATED: &str = "data";
const DATABASE: &str = "database-dir";

/// The values of `--data-list`, `--data` and `--database-dir`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DataOptions {
    /// From `--data-list`, or without `--data` from the environment.
    pub listed: Vec<PathBuf>,
    /// From each `--data`.
    pub repeated: Vec<PathBuf>,
    /// From `--database-dir`.
    pub database: Option<PathBuf>,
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

fn database_flag() -> Arg {
    Arg::new(DATABASE)
        .long(DATABASE)
        .value_name("DIR")
        .value_parser(clap::value_parser!(PathBuf))
        .help("Keep the log and database below this directory, such as on an SSD. An existing node moves them there")
}

/// `--database-dir` of the agents.
pub(crate) fn host_database_flag() -> Arg {
    database_flag()
        .env("POLYFS_DATABASE_DIR")
        .value_parser(host_path)
}

/// Lets `--data` of `polyfs node` be repeated, or replaced by a list.
pub(crate) fn allow_several(node: Command) -> Command {
    node.arg(list_flag())
        .arg(database_flag())
        .mut_arg(REPEATED, |flag| {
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
    let mut all = read(matches).all().into_iter();
    all.next()
        .ok_or_else(|| clap::Error::raw(ErrorKind::MissingRequiredArgument, text))
}

fn read(matches: &ArgMatches) -> DataOptions {
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let mut options = DataOptions {
        database: value(matches, DATABASE),
        ..DataOptions::default()
    };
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
    options
}

extra_flag!(DataOptions, read);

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
