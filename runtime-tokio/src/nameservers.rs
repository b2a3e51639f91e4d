//! Queries all nameservers of `/etc/resolv.conf` at once.
//!
//! The C library tries them in order and waits 5 s for each one that is down, for each search domain. This is only the
//! fallback for that case: the system resolver's answer replaces the one found here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::select_ok;
use resolv_conf::Config;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::net::UdpSocket;
use tokio::time::timeout;

const DNS_PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest response to a query without EDNS (RFC 1035, 4.2.1).
const RESPONSE_BYTES_MAX: usize = 512;

/// The addresses of `host` from the first nameserver to return any.
pub(crate) async fn lookup(host: &str) -> Option<Vec<IpAddr>> {
    let (mut config, _) = Config::parse_with_errors(&std::fs::read("/etc/resolv.conf").ok()?);
    config.glibc_normalize();
    if config.nameservers.len() < 2 || config.use_vc {
        return None;
    }
    let names = &search_order(&config, host);
    let searches = config.nameservers.iter().map(|server| {
        let server = SocketAddr::new(server.into(), DNS_PORT);
        Box::pin(async move { search(server, names).await.ok_or(()) })
    });
    Some(select_ok(searches).await.ok()?.0)
}

/// The full names to try for `host`, in the order of resolv.conf(5).
fn search_order(config: &Config, host: &str) -> Vec<String> {
    if let Some(absolute) = host.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let domains = config.get_last_search_or_domain();
    let mut names: Vec<String> = domains.map(|domain| format!("{host}.{domain}")).collect();
    let is_qualified = host.matches('.').count() >= config.ndots as usize;
    names.insert(if is_qualified { 0 } else { names.len() }, host.to_owned());
    names
}

/// The addresses of the first name that has any. A failed query ends the search, since a later name may be another host.
async fn search(server: SocketAddr, names: &[String]) -> Option<Vec<IpAddr>> {
    for name in names {
        let query = async |kind| {
            timeout(QUERY_TIMEOUT, query(server, name, kind))
                .await
                .ok()?
        };
        let (v4, v6) = tokio::join!(query(TYPE::A), query(TYPE::AAAA));
        let addresses: Vec<IpAddr> = v4.iter().chain(&v6).flatten().copied().collect();
        if !addresses.is_empty() {
            return Some(addresses);
        }
        v4.and(v6)?;
    }
    None
}

/// The records of one type: empty if the name has none, `None` if the query failed.
async fn query(server: SocketAddr, name: &str, kind: TYPE) -> Option<Vec<IpAddr>> {
    let mut request = Packet::new_query(rand::random());
    request.set_flags(PacketFlag::RECURSION_DESIRED);
    let question = Question::new(Name::new(name).ok()?, kind.into(), CLASS::IN.into(), false);
    request.questions.push(question);
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(server).await.ok()?;
    socket.send(&request.build_bytes_vec().ok()?).await.ok()?;
    let mut response = [0; RESPONSE_BYTES_MAX];
    let length = socket.recv(&mut response).await.ok()?;
    addresses_in(&response[..length], request.id())
}

fn addresses_in(response: &[u8], id: u16) -> Option<Vec<IpAddr>> {
    let response = Packet::parse(response).ok()?;
    let is_valid = response.id() == id
        && response.has_flags(PacketFlag::RESPONSE)
        && !response.has_flags(PacketFlag::TRUNCATION)
        && matches!(response.rcode(), RCODE::NoError | RCODE::NameError);
    let addresses = response
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::A(v4) => Some(IpAddr::V4(v4.address.into())),
            RData::AAAA(v6) => Some(IpAddr::V6(v6.address.into())),
            _ => None,
        });
    is_valid.then(|| addresses.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_follow_ndots() {
        let config = Config::parse("search a b\noptions ndots:2\n").unwrap();
        assert_eq!(search_order(&config, "w.x"), ["w.x.a", "w.x.b", "w.x"]);
        assert_eq!(
            search_order(&config, "w.x.y"),
            ["w.x.y", "w.x.y.a", "w.x.y.b"]
        );
        assert_eq!(search_order(&config, "w."), ["w"]);
    }

    #[test]
    fn a_damaged_response_never_panics() {
        let good = *b"\0\x07\x81\x80\0\x01\0\x01\0\0\0\0\x01w\0\0\x01\0\x01\xc0\x0c\0\x01\0\x01\0\0\0\0\0\x04\x7f\0\0\x01";
        assert_eq!(
            addresses_in(&good, 7),
            Some(vec![Ipv4Addr::LOCALHOST.into()])
        );
        assert_eq!(addresses_in(&good, 8), None);
        for at in 0..good.len() {
            assert_eq!(addresses_in(&good[..at], 7), None);
            for byte in 0..=u8::MAX {
                let mut damaged = good;
                damaged[at] = byte;
                assert!(addresses_in(&damaged, 7).unwrap_or_default().len() <= 1);
            }
        }
    }
}
