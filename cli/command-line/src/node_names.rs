//! The host names and addresses that commands take in place of a node ID.

use std::net::IpAddr;

use crate::values;

/// `HOST[:PORT]`, in a form that can be compared.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// Checks the syntax, and trims the text. Only the cluster can resolve a name.
pub(crate) fn id_or_name(text: &str) -> Result<String, String> {
    match (values::node(text), HostAndPort::parse(text)) {
        (Err(expected), Err(_)) => Err(format!("{expected}, or the node's HOST or HOST:PORT")),
        _ => Ok(text.trim().into()),
    }
}

#[cfg(test)]
mod tests {
    use crate::{Command, Node, NodeCommand, parsed};

    fn names(line: &str) -> Option<Vec<String>> {
        let command = parsed!(line, Command::Node(Node::Admin(it)) => it).ok()?;
        Some(match command {
            NodeCommand::Drain(it) => vec![it.of.id],
            NodeCommand::Undrain(it) | NodeCommand::MarkDead(it) => vec![it.id],
            NodeCommand::Remove(it) | NodeCommand::Release(it) => vec![it.of.id],
            NodeCommand::OkToStop(it) => it.nodes,
            NodeCommand::AcceptLogLoss { .. } => Vec::new(),
        })
    }

    #[test]
    fn every_command_about_a_node_takes_a_name() {
        for verb in ["drain", "undrain", "remove", "release", "mark-dead"] {
            assert_eq!(names(&format!("node {verb} Web")).unwrap(), ["Web"]);
        }
        assert_eq!(
            names("node ok-to-stop n1,a fd00::1").unwrap(),
            ["n1", "a", "fd00::1"]
        );
        for bad in ["", "10.0.1", "a:b", "a:0", "http://a", "[a]", "a\n/b"] {
            assert_eq!(names(&format!("node drain {bad}")), None, "{bad}");
        }
    }
}
