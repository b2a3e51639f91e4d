//! Tables, sizes and times in human-readable output.

use std::fmt::Display;

use comfy_table::{Table, presets};
use polyfs_schema::time::Timestamp;

/// A table without lines.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    table
}

/// A size in binary units, cut to three digits or to a whole number, such as `1.5 GiB`. The console shows the same.
pub fn bytes(count: u64) -> String {
    let power = count.max(1).ilog(1024);
    let unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize];
    let hundredths = (u128::from(count) * 100) >> (10 * power);
    let step = match hundredths {
        ..1000 => 1,
        1000..10_000 => 10,
        _ => 100,
    };
    format!("{} {unit}", (hundredths - hundredths % step) as f64 / 100.0)
}

/// A number with the words that agree with it, such as `1 group has`.
pub fn counted<T: Display + PartialEq + From<u8>>(count: T, one: &str, many: &str) -> String {
    format!("{count} {}", if count == T::from(1) { one } else { many })
}

/// A long time in one unit, such as `90 days`. The console shows the same.
pub fn span(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// RFC 3339, to the second. A time outside the years -9999 to 9999 is shown as `@SECONDS`, as date(1) reads it.
pub fn utc(at: Timestamp) -> String {
    jiff::Timestamp::from_second(at.seconds)
        .map_or_else(|_| format!("@{}", at.seconds), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_binary_units() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(10 << 30), "10 GiB");
        assert_eq!(bytes(9000), "8.78 KiB");
        assert_eq!(bytes(25 << 19), "12.5 MiB");
        assert_eq!(bytes((1 << 30) - 1), "1023 MiB");
        assert_eq!(bytes(u64::MAX), "15.9 EiB");
    }
}
