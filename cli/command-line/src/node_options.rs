//! The arguments of `polyfs node`, which runs a node unless it has a subcommand.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches, Subcommand as _};

use crate::data_options::{DATABASE_HELP, DataList, LIST};
use crate::memory_options::MemoryOption;
use crate::mount_options::MountOptions;
use crate::policy_flags::TagList;
use crate::{NodeCommand, values};

/// `polyfs node`. Parsed by hand: with the derive, a flag from the environment would turn every admin command into a run.
#[derive(Debug)]
pub enum Node {
    Run(NodeOptions),
    Admin(NodeCommand),
}

impl Args for Node {
    fn augment_args(command: clap::Command) -> clap::Command {
        NodeCommand::augment_subcommands(NodeOptions::augment_args(command))
            .args_conflicts_with_subcommands(true)
            .subcommand_negates_reqs(true)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Node {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match matches.subcommand() {
            Some(_) => NodeCommand::from_arg_matches(matches).map(Self::Admin),
            None => NodeOptions::read(matches).map(Self::Run),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|node| *self = node)
    }
}

/// `polyfs node` without a subcommand.
#[derive(Args, Debug)]
pub struct NodeOptions {
    /// Where to keep data: a directory on a local disk. Repeat it for more disks: each gets a node, at the next port.
    #[arg(long = "data", value_name = "DIR", required_unless_present = LIST)]
    pub repeated: Vec<PathBuf>,
    /// The directory of this process: the first, unless a parent process assigns another.
    #[arg(skip)]
    pub data: PathBuf,
    /// Where to listen: HOST or HOST:PORT [default port: 7791].
    #[arg(long, value_name = "ADDR", value_parser = values::node_listen, overrides_with = "listen")]
    pub listen: String,
    /// The address that peers connect to: HOST or HOST:PORT [default: the listen address].
    #[arg(long, value_name = "ADDR", value_parser = values::advertised)]
    pub advertise: Option<String>,
    /// The cluster's waypoints, each HOST (port 7790) or HOST:PORT; optional for a node that has already joined.
    #[arg(
        long,
        value_name = "ADDR",
        env = "POLYFS_WAYPOINT",
        value_delimiter = ',',
        value_parser = values::waypoint_address
    )]
    pub waypoint: Vec<String>,
    /// Also serve a waypoint [default: the host of --listen, port 7790]. Without --waypoint, it is the cluster's only
    /// one. Otherwise, include it in --waypoint on every node.
    #[arg(long, value_name = "ADDR", num_args = 0..=1, value_parser = values::waypoint_listen)]
    pub serve_waypoint: Option<Option<String>>,
    /// This machine's failure domain, such as a rack. Replicas are placed in different zones. The node remembers its zone.
    #[arg(long, value_name = "NAME", value_parser = values::zone)]
    pub zone: Option<String>,
    /// Clear the remembered zone.
    #[arg(long, conflicts_with = "zone")]
    pub no_zone: bool,
    /// The disk space to use, such as 500GB or 2TiB, at least 256MiB [default: the whole disk, less the headroom].
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true, value_parser = values::capacity)]
    pub capacity: Option<u64>,
    /// The free space to leave for other programs, such as 20GB, 15% or 0 [default: 10%, at most 5GiB; 0 if the data
    /// directory is the mount point of its own disk].
    #[arg(long, value_name = "SIZE|PERCENT", allow_hyphen_values = true, value_parser = values::headroom)]
    pub headroom: Option<values::Headroom>,
    /// Keep the cluster at or below this feature level, so that a downgrade stays possible.
    #[arg(long, value_name = "LEVEL", value_parser = values::max_feature_level)]
    pub max_feature_level: Option<u16>,
    /// Bootstrap a new cluster only when N new nodes have registered.
    #[arg(long, value_name = "N", conflicts_with = "join_only", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub expect: Option<u32>,
    /// Never bootstrap a new cluster.
    #[arg(long)]
    pub join_only: bool,
    /// Never vote, and hold only the copies of volumes with `--replicas all`, so that the node may be away at any time. It
    /// implies --join-only.
    #[arg(long, env = "POLYFS_COPY_ONLY", value_parser = BoolishValueParser::new())]
    pub copy_only: bool,
    /// Vote and hold metadata, but no file data, as the small third machine beside two servers. It implies --join-only.
    #[arg(long, env = "POLYFS_WITNESS", value_parser = BoolishValueParser::new())]
    pub witness: bool,
    /// Serve the web console, /metrics and /healthz at HOST or HOST:PORT [default port: 7780].
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = values::http_listen)]
    pub http: Option<String>,
    /// Also mount the filesystem here.
    #[arg(long, value_name = "MOUNTPOINT")]
    pub mount: Option<PathBuf>,
    #[command(flatten)]
    pub mounting: MountOptions,
    #[command(flatten)]
    pub listed: DataList,
    #[arg(long, value_name = "DIR", help = DATABASE_HELP)]
    pub database_dir: Option<PathBuf>,
    #[command(flatten)]
    pub memory: MemoryOption,
    #[command(flatten)]
    pub tags: TagList,
}

impl NodeOptions {
    /// `0.0.0.0` accepts only IPv4, so a node that advertises an IPv6 address listens at `[::]` instead.
    pub(crate) fn listen_where_advertised(&mut self) {
        let is_ipv6 = |it: &str| it.matches(':').count() > 1;
        if let Some(port) = self.listen.strip_prefix("0.0.0.0:")
            && self.advertise.as_deref().is_some_and(is_ipv6)
        {
            self.listen = format!("[::]:{port}");
        }
    }

    /// All data directories, in the order of their ports.
    pub fn directories(&self) -> Vec<PathBuf> {
        [self.listed.directories(), self.repeated.clone()].concat()
    }

    fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut options = Self::from_arg_matches(matches)?;
        // `--data` adds to a typed list, but replaces that of the environment.
        if !options.repeated.is_empty()
            && matches.value_source(LIST) != Some(ValueSource::CommandLine)
        {
            options.listed = DataList::default();
        }
        options.data = options.directories().into_iter().next().ok_or_else(|| {
            let text = "--data-list or POLYFS_DATA is empty; pass --data DIR";
            clap::Error::raw(ErrorKind::MissingRequiredArgument, text)
        })?;
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, parse_line, parsed};

    #[test]
    fn only_the_list_is_split_at_commas() {
        for (flags, wanted) in [
            ("--data a,b --data c", &["a,b", "c"][..]),
            ("--data-list a,b,", &["a", "b"]),
            ("--data c --data-list a,b", &["a", "b", "c"]),
        ] {
            let line = format!("node --listen h {flags}");
            let node = parsed!(line, Command::Node(Node::Run(it)) => it).unwrap();
            let wanted = Vec::from_iter(wanted.iter().map(PathBuf::from));
            assert_eq!(node.directories(), wanted);
            assert_eq!(node.data, wanted[0]);
        }
        assert!(parse_line("polyfs node --listen h --data-list ,").is_err());
    }

    #[test]
    fn a_typed_directory_replaces_the_list_in_the_environment() {
        // A test cannot set POLYFS_DATA, so a variable that always exists stands in.
        let command =
            Node::augment_args(clap::Command::new("node")).mut_arg(LIST, |it| it.env("PATH"));
        let matches = command.try_get_matches_from(["node", "--listen=h", "--data=d"]);
        let options = NodeOptions::read(&matches.unwrap()).unwrap();
        assert_eq!(options.directories(), [PathBuf::from("d")]);
    }
}
