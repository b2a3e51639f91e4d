//! Tables, sizes and times in human-readable output.

use comfy_table::{Table, presets};
use polyfs_schema::time::Timestamp;

/// A table without lines.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    table
}

/// A size in binary units, such as `12 MiB`.
pub fn bytes(count: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scaled = count;
    while scaled >= 10 * 1024 && unit + 1 < units.len() {
        scaled /= 1024;
        unit += 1;
    }
    format!("{scaled} {}", units[unit])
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
        assert_eq!(bytes(9000), "9000 B");
    }
}
