//! The parser for sizes, rates and durations in flags, environment variables, configuration files and settings.
//!
//! `bytesize` and `humantime` know the units. This module adds bit rates, and rejects input that those crates would misread.
//! Each caller checks its own bounds.

use std::time::Duration;

use bytesize::ByteSize;

/// Any clock reading can be advanced by this much without overflow.
const DURATION_MAX: Duration = Duration::from_secs(u32::MAX as u64);
/// The longest value, in bytes.
const TEXT_BYTES_MAX: usize = 64;
const TOO_LARGE: &str = "it is too large";

/// Trims `text`, and rejects the mistakes that all kinds of value share.
fn checked(text: &str) -> Result<&str, String> {
    let text = text.trim();
    let words: Vec<&str> = text.split_whitespace().collect();
    let splits_number =
        |pair: &[&str]| pair[0].ends_with(is_numeric) && pair[1].starts_with(is_numeric);
    let problem = if text.is_empty() {
        "it is empty"
    } else if text.len() > TEXT_BYTES_MAX {
        "it is too long"
    } else if text.starts_with(['-', '\u{2212}']) {
        "it must not be negative"
    } else if text.contains(',') || words.windows(2).any(splits_number) {
        "write numbers with a decimal point and without separators, such as 1.5 or 1500"
    } else {
        return Ok(text.strip_prefix('+').unwrap_or(text));
    };
    Err(problem.into())
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

/// A whole number.
pub fn count(text: &str) -> Result<u64, String> {
    let text = checked(text)?;
    text.parse()
        .map_err(|error: std::num::ParseIntError| match error.kind() {
            std::num::IntErrorKind::PosOverflow => TOO_LARGE.into(),
            _ => "write a whole number".into(),
        })
}

/// A size in bytes. `G` and `GB` are powers of 1000, `Gi` and `GiB` powers of 1024; case is ignored.
pub fn size(text: &str) -> Result<u64, String> {
    scaled(checked(text)?, "write a size such as 10G, 1.5TB or 256MiB")
}

/// A number multiplied by its unit; `advice` is the error for bad syntax.
fn scaled(text: &str, advice: &str) -> Result<u64, String> {
    let unit = text.trim_start_matches(is_numeric);
    let number = &text[..text.len() - unit.len()];
    // The fraction is applied in integers: in floating point, 4.1G is one byte short.
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    let unit: ByteSize = format!("1{}", unit.trim_start())
        .parse()
        .map_err(|_| advice)?;
    if digits.is_empty() || fraction.contains('.') {
        return Err(advice.into());
    }
    let value = || {
        let product = digits.parse::<u128>().ok()?.checked_mul(unit.0.into())?;
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        u64::try_from(product / divisor).ok()
    };
    value().ok_or_else(|| TOO_LARGE.into())
}

/// A rate in bytes per second. `Mb/s`, `Mbit/s` and `Mbps` are bits; `MB/s` and a plain size are bytes.
pub fn rate(text: &str) -> Result<u64, String> {
    let advice = "write a rate such as 50MB/s (bytes) or 100Mbit/s (bits)";
    let text = checked(text)?;
    let amount = strip_any(text, &["/s", "/sec", "ps"]).unwrap_or(text);
    let bits = strip_any(amount, &["bit", "bits"])
        .or_else(|| amount.strip_suffix('b').filter(|_| !is_ambiguous(text)));
    match bits {
        Some(bits) => Ok(scaled(bits.trim_end(), advice)? / 8),
        None => scaled(amount, advice),
    }
}

/// Whether a rate is all in lower case, as `30mb/s` is, so that its `b` may be bits or bytes. It is read as bytes.
pub fn is_ambiguous(rate: &str) -> bool {
    let rate = rate.trim();
    let amount = strip_any(rate, &["/s", "/sec"]).unwrap_or(rate);
    // The symbol for kilobits per second has no capital letter.
    amount.ends_with('b') && !amount.contains(char::is_uppercase) && !rate.contains("kb/")
}

/// Removes the first of `suffixes` that matches, ignoring case.
fn strip_any<'t>(text: &'t str, suffixes: &[&str]) -> Option<&'t str> {
    suffixes.iter().find_map(|suffix| {
        let (rest, end) = text.split_at_checked(text.len().checked_sub(suffix.len())?)?;
        end.eq_ignore_ascii_case(suffix).then(|| rest.trim_end())
    })
}

/// A duration such as `90s`, `1h30m`, `90min` or `1.5h`. A bare number is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    match checked(text)? {
        number if number.chars().all(is_numeric) => duration_with_unit(&format!("{number}s")),
        text => duration_with_unit(text),
    }
}

/// A duration that names its unit. Case is ignored, so `30M` is minutes, not months.
pub fn duration_with_unit(text: &str) -> Result<Duration, String> {
    let text = checked(text)?.to_ascii_lowercase();
    // `humantime` can panic when a sum comes close to 2^64 seconds.
    let mut numbers = text.split(|c| !is_numeric(c)).flat_map(str::parse::<f64>);
    if numbers.any(|number| number > f64::from(u32::MAX)) {
        return Err(TOO_LARGE.into());
    }
    match humantime::parse_duration(&text) {
        Ok(duration) if duration <= DURATION_MAX => Ok(duration),
        Ok(_) => Err(TOO_LARGE.into()),
        Err(_) => Err("write a duration in ms, s, m, h or d, such as 20s, 90min or 1h30m".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_exact() {
        for (text, bytes) in [
            ("10G", 10_000_000_000),
            ("1.5T", 1_500_000_000_000),
            ("4.1G", 4_100_000_000),
            (".5 Gi", 1 << 29),
            ("500Gb", 500_000_000_000),
            (" 10\u{a0}gib\r", 10 << 30),
            ("+4096", 4096),
            ("9007199254740993B", (1 << 53) + 1),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn rates_distinguish_bits_from_bytes() {
        for bits in [
            "100Mb/s",
            "100Mbit/s",
            "100 mbit",
            "100Mbps",
            "100mbps",
            "0.1Gb",
            "100000kb/s",
        ] {
            assert_eq!(rate(bits), Ok(12_500_000), "{bits}");
            assert!(!is_ambiguous(bits), "{bits}");
        }
        for bytes in [
            "100MB/s",
            "100 MB /s",
            "100M",
            "100MBps",
            "100mb/s",
            "100000000/s",
        ] {
            assert_eq!(rate(bytes), Ok(100_000_000), "{bytes}");
            assert_eq!(is_ambiguous(bytes), bytes == "100mb/s");
        }
    }

    #[test]
    fn durations_have_many_spellings() {
        for text in [
            "1h30m",
            "1h 30m",
            "90min",
            "90M",
            "1.5h",
            "90 minutes",
            "5400",
            " +5400\r",
        ] {
            assert_eq!(duration(text), Ok(Duration::from_secs(5400)), "{text}");
        }
        assert_eq!(duration("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert_eq!(duration("4294967295"), Ok(DURATION_MAX));
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            (" ", "empty"),
            ("-5m", "negative"),
            ("1,5m", "decimal point"),
            ("1 30m", "separators"),
            ("99999999999999999999", "too large"),
            ("1.2.3m", "write a"),
            ("1h30", "write a"),
            ("NaN", "write a"),
            ("m", "write a"),
            ("5日", "write a"),
        ] {
            let time = duration(text).map(|time| time.as_secs());
            for result in [count(text), size(text), rate(text), time] {
                let error = result.expect_err(text);
                assert!(error.contains(cause), "{text}: {error}");
            }
        }
        assert_eq!(size("16EiB"), Err(TOO_LARGE.into()));
        for text in ["200years", "18446744073709551615s 1000ms"] {
            assert_eq!(duration(text), Err(TOO_LARGE.into()));
        }
    }
}
