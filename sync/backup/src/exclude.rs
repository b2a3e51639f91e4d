//! The patterns of `--exclude`.

use std::sync::atomic::{AtomicBool, Ordering};

use glob::{MatchOptions, Pattern};
use polyfs_transfer::EntryPath;

const MATCHING: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// A glob for paths that a backup omits. It matches the end of a path, or with a leading `/` the whole path. With a
/// trailing `/`, it matches only directories.
#[derive(Debug)]
pub struct Exclude {
    text: String,
    pattern: Pattern,
    only_directories: bool,
    has_matched: AtomicBool,
}

impl Clone for Exclude {
    /// The clone has matched nothing yet.
    fn clone(&self) -> Self {
        Self {
            text: self.text.clone(),
            pattern: self.pattern.clone(),
            only_directories: self.only_directories,
            has_matched: AtomicBool::new(false),
        }
    }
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
            has_matched: AtomicBool::new(false),
        })
    }

    /// The pattern as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether a backup has omitted a path for it. A backup does not look below an omitted directory.
    #[must_use]
    pub fn has_matched(&self) -> bool {
        self.has_matched.load(Ordering::Relaxed)
    }

    /// Whether any pattern matches a path. Each one that does remembers it.
    pub(crate) fn omits(all: &[Self], path: &EntryPath, is_directory: bool) -> bool {
        let mut is_omitted = false;
        for exclude in all.iter().filter(|it| it.matches(path, is_directory)) {
            exclude.has_matched.store(true, Ordering::Relaxed);
            is_omitted = true;
        }
        is_omitted
    }

    fn matches(&self, path: &EntryPath, is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path.as_bytes());
        (is_directory || !self.only_directories) && self.pattern.matches_with(&path, MATCHING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pattern_that_matches_remembers_it() {
        let all = ["*.tmp", "a.*", "*.log,*.bak"].map(|it| Exclude::parse(it).unwrap());
        let path = EntryPath::parse(b"d/a.tmp").unwrap();
        assert!(Exclude::omits(&all, &path, false));
        assert_eq!(
            all.each_ref().map(Exclude::has_matched),
            [true, true, false]
        );
        assert!(!all[0].clone().has_matched());
    }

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
