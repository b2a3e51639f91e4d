//! Identifies the running kernel. Unlike host names, addresses and `/etc/machine-id`, its boot ID is the same in every container.

use std::sync::LazyLock;

/// `None` without `/proc`.
pub(crate) fn get() -> Option<u128> {
    static ID: LazyLock<Option<u128>> = LazyLock::new(|| {
        let uuid = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        u128::from_str_radix(&uuid.trim().replace('-', ""), 16).ok()
    });
    *ID
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_kernel_has_an_id() {
        assert!(super::get().is_some());
    }
}
