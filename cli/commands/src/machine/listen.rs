//! Checks of the addresses that nodes and waypoints listen at.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use polyfs_cli_support::output::usage;
use polyfs_command_line::{Command, Node, NodeOptions, WaypointOptions, values};
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::SocketNet;
use polyfs_schema::security::TlsMode;

use crate::machine::data_dir::data_dir;

/// A command that accepts connections.
pub(crate) struct Server {
    /// An address at which it serves other machines, whose secret it must share. `up` has none: it is the first machine.
    pub(crate) shared_address: Option<String>,
    /// The data directories of a node, or of an `up` that other machines may have joined. Their secret must not be replaced.
    pub(crate) directories: Vec<PathBuf>,
}

impl Server {
    pub(crate) fn of(command: &Command) -> Option<Self> {
        match command {
            Command::Up(up) => Some(Self {
                shared_address: None,
                directories: Vec::from_iter(
                    up.listen.and_then(|_| data_dir(up.data.as_deref()).ok()),
                ),
            }),
            Command::Node(Node::Run(node)) => Some(Self {
                shared_address: shared_address(node),
                directories: node.directories(),
            }),
            Command::Waypoint(WaypointOptions {
                command: None,
                listen: Some(listen),
                ..
            }) => Some(Self {
                shared_address: (!is_loopback(listen)).then(|| listen.clone()),
                directories: Vec::new(),
            }),
            _ => None,
        }
    }
}

/// No other machine can use a node that advertises a loopback address.
fn shared_address(node: &NodeOptions) -> Option<String> {
    let own = (!node.advertise.as_deref().is_some_and(is_loopback)).then_some(&node.listen);
    let mut addresses = own.into_iter().chain(node.serve_waypoint.iter().flatten());
    addresses.find(|it| !is_loopback(it)).cloned()
}

/// `0.0.0.0` and `[::]` name every address of this machine and none that can be dialled.
fn is_unspecified(address: &str) -> bool {
    let parsed = address.parse::<SocketAddr>();
    parsed.is_ok_and(|address| address.ip().is_unspecified())
}

/// For `HOST` or `HOST:PORT`. Names are not resolved: a machine's own name often has a loopback address only there.
pub(crate) fn is_loopback(address: &str) -> bool {
    let ip = address.parse::<SocketAddr>().map(|it| it.ip());
    match ip.or_else(|_| address.trim_matches(['[', ']']).parse::<IpAddr>()) {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => address.split(':').next() == Some("localhost"),
    }
}

/// Explains that `listen` is a name which has bound a loopback address. Debian gives a machine's own name one.
pub(crate) fn hidden_loopback(listen: &str, bound: &str) -> Option<String> {
    let is_intended = is_loopback(listen) || listen.contains("localhost");
    (is_loopback(bound) && !is_intended).then(|| {
        format!(
            "{listen} resolves to the loopback address {bound}, which no other machine can reach; listen at this machine's IP address, or correct /etc/hosts"
        )
    })
}

/// Warns if other machines can connect to `listen` without authentication.
pub(crate) fn warn_if_open(listen: &str) {
    if !is_loopback(listen) && SocketNet.tls_mode() == TlsMode::Off {
        tracing::warn!(
            "listening at {listen} with --no-secret: traffic is not authenticated or encrypted"
        );
    }
}

/// Refuses a node whose peers would have no address to connect to.
pub(crate) fn check_address(options: &NodeOptions) -> anyhow::Result<()> {
    if is_unspecified(&options.listen) && options.advertise.is_none() {
        return Err(usage(format!(
            "peers cannot connect to --listen {}; add --advertise HOST:PORT with this machine's address",
            options.listen
        )));
    }
    Ok(())
}

/// `--advertise`, with the port of `--listen` if it has none.
pub(crate) fn advertised_address(options: &NodeOptions) -> anyhow::Result<Option<String>> {
    let Some(address) = &options.advertise else {
        return Ok(None);
    };
    let port = options.listen.rsplit(':').next().unwrap_or_default();
    let address = values::with_port(address, port.parse()?).map_err(usage)?;
    Ok(Some(address))
}

/// `HOST:PORT` with another port.
pub(crate) fn at_port(address: &str, port: u16) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    format!("{host}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_other_machines_can_use_must_share_its_secret() {
        for (line, expected) in [
            ("up m --listen 10.0.0.1", None),
            ("waypoint --listen localhost", None),
            ("waypoint --listen [::1]", None),
            ("waypoint --listen 0.0.0.0", Some("0.0.0.0:7790")),
            ("waypoint --listen localhost.a", Some("localhost.a:7790")),
            ("node --data d --listen 127.0.0.2 --serve-waypoint", None),
            ("node --data d --listen 10.0.0.1", Some("10.0.0.1:7791")),
            ("node --data d --listen 0.0.0.0 --advertise 127.0.0.1", None),
            (
                "node --data d --listen 0.0.0.0 --advertise web",
                Some("0.0.0.0:7791"),
            ),
            (
                "node --data d --listen 127.0.0.1 --serve-waypoint=0.0.0.0",
                Some("0.0.0.0:7790"),
            ),
        ] {
            let words = std::iter::once("polyfs").chain(line.split(' '));
            let parsed = polyfs_command_line::parse(words.map(Into::into).collect()).unwrap();
            let server = Server::of(&parsed.command).unwrap();
            assert_eq!(server.shared_address.as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn up_keeps_the_secret_of_its_data_only_if_others_may_have_joined() {
        for (line, expected) in [
            ("polyfs up m --data d", None),
            ("polyfs up m --data d --listen 10.0.0.1", Some("d")),
        ] {
            let parsed = polyfs_command_line::parse(line.split(' ').map(Into::into).collect());
            let server = Server::of(&parsed.unwrap().command).unwrap();
            assert_eq!(
                server.directories,
                Vec::from_iter(expected.map(PathBuf::from))
            );
        }
    }

    #[test]
    fn a_name_must_not_hide_a_loopback_address() {
        assert!(hidden_loopback("web:7791", "127.0.1.1:7791").is_some());
        for (listen, bound) in [
            ("web:7791", "10.0.0.1:7791"),
            ("ip6-localhost:7791", "[::1]:7791"),
            ("127.0.1.1:0", "127.0.1.1:7791"),
        ] {
            assert_eq!(hidden_loopback(listen, bound), None);
        }
    }
}
