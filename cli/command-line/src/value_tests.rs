//! Properties of the parsers for sizes, rates, durations and addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::{magnitude, text_of};
use proptest::sample::select;

use crate::{units, values};

const UNITS: &[(&str, u128)] = &[
    ("", 1),
    ("k", 1000),
    ("M", 1_000_000),
    (" G", 1_000_000_000),
    ("Ki", 1 << 10),
    ("Gi", 1 << 30),
    (" Ti", 1 << 40),
];

#[test]
fn a_size_or_rate_is_exact_or_too_large() {
    let inputs = (magnitude(64), 0..1000_u128, select(UNITS));
    check_property(1000, inputs, |(whole, thousandths, (prefix, factor))| {
        let text = |unit: &str| format!("{whole}.{thousandths:03}{prefix}{unit}");
        let exact = u64::try_from((u128::from(whole) * 1000 + thousandths) * factor / 1000).ok();
        assert_eq!(units::size(&text("")).ok(), exact);
        assert_eq!(units::size(&text("B").to_lowercase()).ok(), exact);
        assert_eq!(units::rate(&text("B/s")).ok(), exact);
        assert_eq!(units::rate(&text("bit/s")).ok(), exact.map(|bits| bits / 8));
    });
}

#[test]
fn a_duration_is_the_sum_of_its_parts_or_too_large() {
    check_property(
        1000,
        [18, 22, 28, 34].map(magnitude),
        |[days, hours, minutes, seconds]| {
            let sum = ((days * 24 + hours) * 60 + minutes) * 60 + seconds;
            let expected = u32::try_from(sum)
                .is_ok()
                .then_some(Duration::from_secs(sum));
            for text in [
                format!("{days}d {hours}H{minutes}min{seconds}s"),
                sum.to_string(),
            ] {
                assert_eq!(units::duration(&text).ok(), expected, "{text}");
            }
        },
    );
}

#[test]
fn an_ip_address_keeps_its_port_or_gets_the_default() {
    check_property(
        500,
        ([32, 64].map(magnitude), 1..=u16::MAX),
        |([low, high], port)| {
            let v4 = Ipv4Addr::from_bits(u32::try_from(low).unwrap());
            let v6 = Ipv6Addr::from_bits((u128::from(high) << 64) | u128::from(low));
            for (ip, host) in [
                (IpAddr::V4(v4), v4.to_string()),
                (IpAddr::V6(v6), format!("[{v6}]")),
            ] {
                for (text, port) in [
                    (format!("{host}:{port}"), port),
                    (host, values::WAYPOINT_PORT),
                ] {
                    assert_eq!(
                        values::listen_socket_address(&text),
                        Ok(SocketAddr::new(ip, port))
                    );
                    assert_eq!(
                        values::waypoint_address(&text).is_err(),
                        ip.is_unspecified()
                    );
                }
            }
        },
    );
}

#[test]
fn any_text_is_refused_or_has_a_canonical_form_with_the_same_value() {
    let pieces =
        "0|1|15|7790|4294967295|18446744073709551615|.|,|+|-| |%|:|::|[|]|/s|b|G|i|h|m|s|日";
    let pieces = Vec::from_iter(pieces.split('|'));
    check_property(5000, text_of(&pieces, 0..7), |text| {
        for parse in [units::count, units::size, units::rate, values::capacity] {
            if let Ok(number) = parse(&text) {
                assert_eq!(parse(&number.to_string()), Ok(number));
            }
        }
        if let Ok(time) = units::duration(&text) {
            let canonical = format!("{}s {}ns", time.as_secs(), time.subsec_nanos());
            assert_eq!(units::duration(&canonical), Ok(time));
        }
        if let Ok(headroom) = values::headroom(&text) {
            assert_eq!(values::headroom(&headroom.to_string()), Ok(headroom));
        }
        if let Ok(address) = values::waypoint_address(&text) {
            assert_eq!(values::node_address(&address), Ok(address));
        }
    });
}
