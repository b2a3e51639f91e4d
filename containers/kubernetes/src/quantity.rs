//! Parses Kubernetes quantities, such as `10Gi`, `500M` and `12e6`.

/// The quantity, rounded up. `None` if it is invalid, negative or too large.
pub(crate) fn bytes(text: &str) -> Option<i64> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let suffix = text.trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
    let number = &text[..text.len() - suffix.len()];
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let position = |names: &[&str]| {
        (1..)
            .zip(names)
            .find(|(_, name)| **name == suffix)
            .map(|it| it.0)
    };
    let (binary_power, exponent) = match position(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
        Some(power) => (power, 0),
        None => match position(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]) {
            Some(index) => (0, 3 * (i64::from(index) - 4)),
            None => (
                0,
                suffix.strip_prefix(['e', 'E'])?.parse::<i32>().ok()?.into(),
            ),
        },
    };
    let exponent = exponent - i64::try_from(fraction.len()).ok()?;
    let scale = 10_u128.checked_pow(exponent.unsigned_abs().try_into().ok()?)?;
    let value = digits.checked_mul(1024_u128.pow(binary_power))?;
    let value = match exponent {
        ..0 => value.div_ceil(scale),
        _ => value.checked_mul(scale)?,
    };
    value.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_notation_is_understood() {
        for (text, expected) in [
            ("123", 123),
            ("10Gi", 10 << 30),
            ("1.5Ki", 1536),
            ("500M", 500_000_000),
            ("1E", 10_i64.pow(18)),
            ("12e6", 12_000_000),
            ("25E-1", 3),
            // The API server's form of 1.1Gi.
            ("1181116006400m", 1_181_116_007),
        ] {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
        for text in ["", "Gi", "-1", "1GB", "1.2.3", "8Ei", "1e99", "1e", "1é"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
