//! The patterns of `--exclude`.

use glob::{MatchOptions, Pattern};
use polyfs_transfer::EntryPath;

const MATCHING: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// A glob for paths that a backup omits. It matches the end of a path, or with a leading `/` the whole path. With a
/// trailing `/`, it matches only directories.
#[derive(Clone, Debug)]
pub struct Exclude {
    text: String,
    pattern: Pattern,
    only_directories: bool,
}

impl Exclude {
    /// Fails with the reason why `text` is not a valid pattern.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text.starts_with('!') {
            return Err("a pattern cannot be negated; write **/!NAME for a name with `!`");
        }
        let mut names = Vec::from_iter(text.split('/').filter(|it| !matches!(*it, "" | ".")));
        if names.is_empty() || names.contains(&"..") {
            return Err("write a name or a path inside the volume, such as '*.tmp' or /var/cache");
        }
        if !text.starts_with('/') && !text.starts_with("./") {
            names.insert(0, "**");
        }
        Ok(Self {
            text: text.into(),
            pattern: Pattern::new(&names.join("/").replace("[^", "[!")).map_err(|it| it.msg)?,
            only_directories: text.ends_with('/'),
        })
    }

    /// The pattern as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn matches(&self, path: &EntryPath, is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path.as_bytes());
        (is_directory || !self.only_directories) && self.pattern.matches_with(&path, MATCHING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        // A path with a trailing slash is a directory.
        for (text, omitted, kept) in [
            ("*.tmp", "a.tmp d/.tmp d/e.tmp/", "a.tmpx a.TMP"),
            ("cache", "cache a/b/cache/", "mycache a/mycache cached"),
            ("/cache", "cache", "a/cache"),
            ("./a//b", "a/b", "x/a/b"),
            ("log/", "log/ a/log/", "log"),
            ("a/*.o", "a/x.o d/a/x.o", "a/b/x.o"),
            ("/a/**/z", "a/z a/b/c/z", "a/bz z"),
            ("**/z", "z a/z", "az"),
            ("a/**", "a/b a/c/", "a/"),
            ("[^a]?", "bc", "ac b"),
        ] {
            let exclude = Exclude::parse(text).unwrap();
            let matches = |path: &str| {
                let parsed = EntryPath::parse(path.as_bytes()).unwrap();
                exclude.matches(&parsed, path.ends_with('/'))
            };
            assert!(omitted.split(' ').all(matches), "{text} keeps {omitted}");
            assert!(!kept.split(' ').any(matches), "{text} omits {kept}");
        }
        for bad in ["", "/", ".", "../a", "[a", "!a"] {
            assert!(Exclude::parse(bad).is_err(), "{bad}");
        }
    }
}
