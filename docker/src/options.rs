//! The volume option `exclusive`, which both the plugin and the agent interpret.

/// The option's name, and a key of `polyfs volume list --json`.
pub(crate) const EXCLUSIVE: &str = "exclusive";

/// Whether the option has a value that turns it on. Only a clear "no" does not.
pub(crate) fn asks_for_exclusive(value: Option<&String>) -> bool {
    value.is_some_and(|value| {
        let value = value.trim().to_ascii_lowercase();
        !["false", "f", "no", "n", "off", "0"].contains(&value.as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_true_value_asks_for_an_exclusive_volume() {
        let asks = |value: &str| asks_for_exclusive(Some(&value.into()));
        assert_eq!(["", "true", "Yes"].map(asks), [true; 3]);
        assert_eq!(["false", "OFF", "0"].map(asks), [false; 3]);
        assert!(!asks_for_exclusive(None));
    }
}
