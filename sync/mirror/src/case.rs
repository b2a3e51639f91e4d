//! Compares names as a filesystem that ignores case does.

use unicode_normalization::UnicodeNormalization as _;

/// Equal for names that a tree which ignores case may take for one.
pub(crate) fn fold(name: &[u8]) -> Vec<u8> {
    let upper = |c: char| match c.to_uppercase() {
        mut single if single.len() == 1 => single.next().unwrap_or(c),
        _ => c,
    };
    match str::from_utf8(name) {
        Ok(text) => text.nfc().map(upper).collect::<String>().into_bytes(),
        Err(_) => name.to_ascii_uppercase(),
    }
}

/// Whether two names differ in case, and otherwise at most in their Unicode form.
pub(crate) fn differ_in_case(one: &[u8], other: &[u8]) -> bool {
    let composed = |name| String::from_utf8_lossy(name).nfc().collect::<String>();
    fold(one) == fold(other) && composed(one) != composed(other)
}
