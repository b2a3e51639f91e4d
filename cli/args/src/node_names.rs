//! The host names and addresses that commands take in place of a node ID.
//!
//! The released option types hold only IDs, and only the cluster knows a host's. So [`parse_any`](crate::parse_any) leaves
//! [`UNRESOLVED`] there, and the command resolves [`NodeNames`].

use std::net::IpAddr;

use clap::{Arg, Command};
use polyfs_schema::ids::NodeId;

use crate::extra_flag::extra_flag;
use crate::values;

/// Stands for a host name or an address. No node has this ID.
pub const UNRESOLVED: NodeId = NodeId(0);
/// The IDs of the arguments that name nodes.
const ARGUMENTS: [&str; 2] = ["id", "nodes"];

/// The nodes that a command names, as they were typed.
#[derive(Clone, Debug, Default)]
pub struct NodeNames(pub Vec<String>);

extra_flag!(NodeNames, |matches| {
    let present = ARGUMENTS
        .into_iter()
        .filter(|id| matches.try_get_one::<NodeId>(id).is_ok());
    let words = present.filter_map(|id| matches.get_raw(id)).flatten();
    Self(words.map(|it| it.to_string_lossy().trim().into()).collect())
});

/// `HOST[:PORT]`, in a form that can be compared.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostAndPort {
    /// A canonical IP address without brackets, or a name in lower case without a final dot.
    pub host: String,
    pub port: Option<u16>,
}

impl HostAndPort {
    /// # Errors
    /// If the text is no host name or address.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (host, port) = match text.parse::<IpAddr>() {
            Ok(_) => (text, None),
            Err(_) if values::node_address(text)? != text => (text, None),
            Err(_) => {
                let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
                (host, port.parse().ok())
            }
        };
        let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().to_string(),
            Err(_) => host.trim_end_matches('.').to_lowercase(),
        };
        Ok(Self { host, port })
    }
}

/// Lets the subcommands of `polyfs node` take names.
pub(crate) fn allow(node: Command) -> Command {
    let widen = |argument: Arg| match ARGUMENTS.contains(&argument.get_id().as_str()) {
        true => argument.value_parser(id_or_name),
        false => argument,
    };
    node.mut_subcommands(|it| it.mut_args(widen))
}

fn id_or_name(text: &str) -> Result<NodeId, String> {
    values::node(text).or_else(|expected| match HostAndPort::parse(text) {
        Ok(_) => Ok(UNRESOLVED),
        Err(_) => Err(format!("{expected}, or the node's HOST or HOST:PORT")),
    })
}

#[cfg(test)]
mod tests {
    use crate::extra_commands::Parsed;

    fn names(line: &str) -> Option<Vec<String>> {
        let words = line.split(' ').map(Into::into).collect();
        Some(match crate::parse_any(words).ok()? {
            Parsed::Standard(it) => it.nodes.0,
            Parsed::Extra(it) => it.nodes.0,
        })
    }

    #[test]
    fn every_command_about_a_node_takes_a_name() {
        for verb in ["drain", "undrain", "remove", "release", "mark-dead"] {
            assert_eq!(names(&format!("polyfs node {verb} Web")).unwrap(), ["Web"]);
        }
        assert_eq!(
            names("polyfs node ok-to-stop n1,a fd00::1").unwrap(),
            ["n1", "a", "fd00::1"]
        );
        assert!(names("polyfs up m --nodes 3").unwrap().is_empty());
        for bad in ["", "10.0.1", "a:b", "a:0", "http://a", "[a]", "a\n/b"] {
            assert_eq!(names(&format!("polyfs node drain {bad}")), None, "{bad}");
        }
    }
}
