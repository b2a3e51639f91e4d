//! Parsers for the values of flags: addresses, zones, capacities and log filters.
//!
//! They check syntax and bounds only, and do not inspect the machine. clap adds the flag's name to their errors.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use tracing_subscriber::filter::Directive;

use super::units;
pub use super::units::duration;

/// The default port of a waypoint.
pub const WAYPOINT_PORT: u16 = 7790;
/// The default port of a node.
const NODE_PORT: u16 = 7791;
/// The default port of `--http`.
const HTTP_PORT: u16 = 7780;
/// The longest host name (RFC 1035), in bytes.
const HOST_BYTES_MAX: usize = 253;
/// The longest zone, in bytes.
const ZONE_BYTES_MAX: usize = 64;
/// The smallest capacity, in bytes: a few of the steps by which data files grow.
const CAPACITY_BYTES_MIN: u64 = 256 << 20;
/// The largest capacity, in bytes.
const CAPACITY_BYTES_MAX: u64 = 1 << 60;

/// A duration, or `None` for `never`.
pub fn duration_or_never(text: &str) -> Result<Option<Duration>, String> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(None);
    }
    duration(text)
        .map(Some)
        .map_err(|cause| format!("{cause}; for no limit, write never"))
}

/// `HOST[:PORT]` of a waypoint to connect to.
pub fn waypoint_address(text: &str) -> Result<String, String> {
    peer_address(&with_port(text, WAYPOINT_PORT)?)
}

/// `HOST[:PORT]` of a node to connect to.
pub fn node_address(text: &str) -> Result<String, String> {
    peer_address(&with_port(text, NODE_PORT)?)
}

/// `HOST[:PORT]` for a waypoint to listen at.
pub fn waypoint_listen(text: &str) -> Result<String, String> {
    listen_address(&with_port(text, WAYPOINT_PORT)?)
}

/// `HOST[:PORT]` for a node to listen at.
pub fn node_listen(text: &str) -> Result<String, String> {
    listen_address(&with_port(text, NODE_PORT)?)
}

/// `HOST[:PORT]` to serve HTTP at. As in other exporters, `:PORT` means all interfaces.
pub fn http_listen(text: &str) -> Result<String, String> {
    match text.trim().rsplit_once(':') {
        Some(("", port)) => listen_address(&format!("0.0.0.0:{port}")),
        _ => listen_address(&with_port(text, HTTP_PORT)?),
    }
}

/// `HOST[:PORT]` that a node advertises. A missing port is added once the node listens.
pub fn advertised(text: &str) -> Result<String, String> {
    node_address(text).map(|_| text.to_owned())
}

/// Trims an address, and adds `port` if it has none.
pub fn with_port(text: &str, port: u16) -> Result<String, String> {
    let text = text.trim();
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    match text.rsplit_once(':') {
        _ if text.is_empty() => Ok(String::new()),
        _ if text.contains("://") => Err("write HOST or HOST:PORT, not a URL".into()),
        // The resolver would read `7790` or `10.0.1` as an abbreviated IPv4 address.
        None if text.split('.').all(is_number) && text.parse::<IpAddr>().is_err() => Err(format!(
            "{text} is not a host: write HOST or HOST:PORT, such as 10.0.0.11:{port}"
        )),
        Some((host, last)) if is_ipv6(host) && last.len() >= 4 && is_number(last) => Err(format!(
            "write this IPv6 address in brackets: [{host}]:{last} if {last} is the port, otherwise [{text}]"
        )),
        Some(_) if is_ipv6(text) => Ok(format!("[{text}]:{port}")),
        Some(_) if !text.ends_with(']') => Ok(text.to_owned()),
        _ => Ok(format!("{text}:{port}")),
    }
}

/// `HOST:PORT` of this machine, to listen at.
pub fn listen_address(text: &str) -> Result<String, String> {
    split(text)?;
    Ok(text.to_owned())
}

/// `ADDRESS:PORT` of this machine, the first of several ports to listen at.
pub fn listen_socket_address(text: &str) -> Result<SocketAddr, String> {
    let text = &with_port(text, WAYPOINT_PORT)?;
    let host = split(text)?;
    text.parse().map_err(|_| {
        format!("{host} is a host name; use an IP address of this machine, such as 10.0.0.11:7791")
    })
}

/// `HOST:PORT` to connect to.
pub fn peer_address(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("it is empty; use HOST:PORT, remove a stray comma, or unset the empty environment variable".into());
    }
    let host = split(text)?;
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => Err(format!(
            "{host} is a wildcard address, which peers cannot connect to; use a specific HOST:PORT"
        )),
        _ => Ok(text.to_owned()),
    }
}

/// Validates `HOST:PORT`, and returns the host.
fn split(text: &str) -> Result<&str, String> {
    let Some((host, port)) = text.rsplit_once(':') else {
        return Err("it has no port; use HOST:PORT, such as 10.0.0.11:7791".into());
    };
    match port.parse::<u16>() {
        Ok(0) => {
            return Err("port 0 is not allowed; choose one from 1 to 65535".into());
        }
        Ok(_) if port.bytes().all(|byte| byte.is_ascii_digit()) => {}
        _ => {
            return Err(format!(
                "invalid port {port:?}; use HOST:PORT with a port from 1 to 65535"
            ));
        }
    }
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if let Some(host) = bracketed {
        return match host.parse::<Ipv6Addr>() {
            Ok(_) => Ok(host),
            Err(_) => Err(format!("invalid IPv6 address [{host}]")),
        };
    }
    if host.contains(':') {
        return Err("an IPv6 address is written in brackets: [ADDRESS]:PORT".into());
    }
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if host.is_empty() || host.len() > HOST_BYTES_MAX || !host.chars().all(is_name_char) {
        return Err(format!(
            "invalid host {host:?}; use HOST:PORT, with an IP address or a name of letters, digits, dots and hyphens"
        ));
    }
    Ok(host)
}

/// The names of log levels.
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];

/// A log filter. Rejects a bare word that is not a level: it would be read as the only target that may log.
pub fn log_filter(text: &str) -> Result<String, String> {
    let parts = text.split(',').map(str::trim);
    let mut words = parts.filter(|part| !part.is_empty() && !part.contains(['=', '[']));
    if let Some(word) = words.find(|word| !LEVELS.contains(&word.to_ascii_lowercase().as_str())) {
        return Err(format!(
            "invalid log level {word:?}; use error, warn, info, debug, trace or off, or MODULE=LEVEL such as polyfs=info"
        ));
    }
    let parts: Vec<_> = text.split(',').map(str::trim).collect();
    for part in parts.iter().filter(|part| !part.is_empty()) {
        part.parse::<Directive>()
            .map_err(|error| error.to_string())?;
    }
    Ok(parts.join(","))
}

/// A node ID, with or without the leading `n`.
pub fn node(text: &str) -> Result<NodeId, String> {
    let text = text.trim();
    let number = text.strip_prefix(['n', 'N']).unwrap_or(text).parse();
    number
        .map(NodeId)
        .map_err(|_| "expected a node ID from polyfs status, such as n3".to_owned())
}

/// A failure domain.
pub fn zone(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > ZONE_BYTES_MAX || text.chars().any(char::is_control) {
        return Err(format!(
            "a zone has 1 to {ZONE_BYTES_MAX} bytes and no control characters, and this one has {} bytes; use --no-zone for none",
            text.len()
        ));
    }
    Ok(text.to_owned())
}

/// The space that a node offers, in bytes.
pub fn capacity(text: &str) -> Result<u64, String> {
    let bytes = units::size(text)?;
    if bytes < CAPACITY_BYTES_MIN {
        return Err("a node needs at least 256MiB; omit the flag to use the whole disk".into());
    }
    if bytes > CAPACITY_BYTES_MAX {
        return Err("at most 1EiB; omit the flag to use the whole disk".into());
    }
    Ok(bytes)
}

/// The highest feature level that a node accepts.
pub fn max_feature_level(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(level) if Level(level) >= Level::BASE => Ok(level),
        Ok(_) => Err("this release serves only at level 10 or higher; use 10, or run release 0.4.0 to stay at a lower level".into()),
        Err(_) => Err("expected a number, such as 10".into()),
    }
}

/// A value of `--headroom`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headroom {
    /// Of the disk's size.
    Percent(u8),
    Bytes(u64),
}

impl std::fmt::Display for Headroom {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Percent(percent) => write!(f, "{percent}%"),
            Self::Bytes(bytes) => write!(f, "{bytes}"),
        }
    }
}

/// The free space that a node leaves. A size below 1 MB is almost certainly a number without its unit.
pub fn headroom(text: &str) -> Result<Headroom, String> {
    if let Some(number) = text.trim().strip_suffix('%') {
        return match number.trim().parse() {
            Ok(percent @ 0..=90) => Ok(Headroom::Percent(percent)),
            _ => Err("write a whole percentage from 0% to 90%, or a size such as 20GB".into()),
        };
    }
    if matches!(&text.trim().to_ascii_lowercase()[..], "none" | "off") {
        return Ok(Headroom::Bytes(0));
    }
    match units::size(text)? {
        // A fraction such as 0.1 rounds to 0 too, and must not turn the headroom off.
        0 if !text.contains(|digit| matches!(digit, '1'..='9')) => Ok(Headroom::Bytes(0)),
        bytes @ 1_000_000..=CAPACITY_BYTES_MAX => Ok(Headroom::Bytes(bytes)),
        _ => Err("write a size such as 20GB, a percentage such as 15%, or 0".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_is_a_size_or_a_percentage() {
        for (text, value) in [
            (" 15 %", Headroom::Percent(15)),
            ("2GiB", Headroom::Bytes(2 << 30)),
            ("0", Headroom::Bytes(0)),
            ("None", Headroom::Bytes(0)),
        ] {
            assert_eq!(headroom(text), Ok(value));
            assert_eq!(headroom(&value.to_string()), Ok(value));
        }
        for bad in ["", "%", "10", "0.1", "100%", "-5%", "-1G", "2EiB", "lots"] {
            assert!(headroom(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_missing_port_gets_the_default() {
        for (text, address) in [
            ("w1", "w1:7790"),
            (" w1:80\r", "w1:80"),
            ("10.0.0.1", "10.0.0.1:7790"),
            ("::1", "[::1]:7790"),
            ("fd00::1:2", "[fd00::1:2]:7790"),
            ("[fd00::1:7790]", "[fd00::1:7790]:7790"),
        ] {
            assert_eq!(waypoint_address(text).as_deref(), Ok(address));
        }
        assert_eq!(node_address("n1").as_deref(), Ok("n1:7791"));
        assert_eq!(node_listen("::").as_deref(), Ok("[::]:7791"));
        assert_eq!(waypoint_listen("0.0.0.0").as_deref(), Ok("0.0.0.0:7790"));
        assert_eq!(listen_socket_address("::1").unwrap().port(), 7790);
        for bad in [
            "",
            "7790",
            "10.0.1",
            "10.0.0.1.7790",
            "::1:7790",
            "::",
            "w1:",
            "[w1]",
            "tcp://w1",
        ] {
            assert!(waypoint_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn never_is_no_limit() {
        assert_eq!(duration_or_never("Never"), Ok(None));
        assert_eq!(duration_or_never("2m"), Ok(Some(Duration::from_secs(120))));
        assert!(duration_or_never("always").unwrap_err().contains("never"));
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for good in ["10.0.0.11:7791", "w1:7790", "[::1]:7790", "a-b.example_c:1"] {
            assert_eq!(peer_address(good).as_deref(), Ok(good));
        }
        for bad in [
            "",
            "foo",
            "foo:",
            ":7790",
            "foo:0",
            "foo:65536",
            "foo:x",
            "foo:-1",
            "::1:7790",
            "[x]:1",
            "a b:7790",
            "a\n:7790",
            "foo:+7",
            "0.0.0.0:7790",
            "[::]:7790",
        ] {
            assert!(peer_address(bad).is_err(), "{bad:?}");
        }
        let long = format!("{}:7790", "x".repeat(254));
        assert!(peer_address(&long).is_err());
        assert!(listen_address("0.0.0.0:7790").is_ok());
        assert!(listen_address("0.0.0.0:0").is_err());
        assert!(listen_socket_address("[::1]:7790").is_ok());
        let name = listen_socket_address("localhost:7790").expect_err("a host name");
        assert!(name.contains("an IP address of this machine"), "{name}");
    }

    #[test]
    fn a_log_filter_names_levels() {
        for good in [
            "",
            "warn",
            "INFO",
            "debug,polyfs_fuse=trace",
            "warn,openraft=error",
            "polyfs_raft=info",
        ] {
            assert_eq!(log_filter(good).as_deref(), Ok(good));
        }
        for bad in ["debgu", "polyfs_raft", "a=b=c", "warn,openraft=loud"] {
            assert!(log_filter(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn zones_are_short_and_printable() {
        assert_eq!(zone("rack 7").as_deref(), Ok("rack 7"));
        for bad in ["", "a\nb", "a\u{1b}[31mb", &"z".repeat(65)] {
            let error = zone(bad).expect_err("it is refused");
            assert!(error.contains("64 bytes"), "{error}");
        }
    }

    #[test]
    fn sizes_have_bounds() {
        assert_eq!(capacity("16GiB"), Ok(16 << 30));
        assert_eq!(capacity("2TB"), Ok(2_000_000_000_000));
        for bad in [
            "0",
            "1MB",
            "255MiB",
            "2EiB",
            "99999999999999999999TB",
            "-5GB",
            "much",
            "",
        ] {
            assert!(capacity(bad).is_err(), "{bad}");
        }
    }
}
