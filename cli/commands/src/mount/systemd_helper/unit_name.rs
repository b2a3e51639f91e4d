//! Paths in the names of units, as `systemd-escape --path` writes them.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use siphasher::sip::SipHasher24;

/// The longest name of a unit.
pub(crate) const BYTES_MAX: usize = 255;
/// The key with which systemd 251 and later hash a longer one.
const HASH_KEY: u128 = 0xecf2_37fb_5832_4a32_849f_069b_0d21_eb9a;

/// The 16 digits that systemd puts at the end of a shortened `name`.
pub(crate) fn hash(name: &str) -> String {
    let hasher = SipHasher24::new_with_key(&HASH_KEY.to_be_bytes());
    let hash = hasher.hash(format!("{name}\0").as_bytes());
    format!("{:016x}", hash.swap_bytes())
}

/// The name of the mount unit for `path`.
pub(crate) fn of_mount(path: &Path) -> String {
    let name = escape(path) + ".mount";
    if name.len() <= BYTES_MAX {
        return name;
    }
    let end = format!("_{}.mount", hash(&name));
    format!("{}{end}", &name[..BYTES_MAX - end.len()])
}

/// `path` is absolute and normalised.
pub(crate) fn escape(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes().iter().skip(1);
    let escape = |(index, &byte): (usize, &u8)| match byte {
        b'/' => "-".into(),
        b'.' if index > 0 => ".".into(),
        b':' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).into(),
        _ => format!("\\x{byte:02x}"),
    };
    bytes.enumerate().map(escape).collect()
}

pub(crate) fn unescape(name: &str) -> Option<PathBuf> {
    let name = format!("/{}", name.replace('-', "/"));
    let mut parts = name.split("\\x");
    let mut path = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        path.push(u8::from_str_radix(digits, 16).ok()?);
        path.extend(rest.bytes());
    }
    Some(OsString::from_vec(path).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_systemd() {
        let (path, name) = ("/.a/b-c d/é.f_%", r"\x2ea-b\x2dc\x20d-\xc3\xa9.f_\x25");
        assert_eq!(escape(Path::new(path)), name);
        assert_eq!(unescape(name), Some(path.into()));
        assert_eq!(unescape(r"a\x2"), None);
    }

    #[test]
    fn a_long_name_is_shortened_as_systemd_does() {
        let name = of_mount(Path::new(&format!("/mnt/{}", "é".repeat(40))));
        assert!(
            name.ends_with("_282365b486dfd2ff.mount") && name.len() == 255,
            "{name}"
        );
        assert_eq!(of_mount(Path::new("/mnt/a")), "mnt-a.mount");
    }
}
