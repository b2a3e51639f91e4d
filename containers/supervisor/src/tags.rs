//! The lists of `--tag`, which give tags to all of a host's disks or to single ones.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use polyfs_schema::placement::{HDD, SSD, TAGS_MAX, Tags, check_tag};

const FLAG: &str = "--tag=";
/// Stands for a disk that is neither kind.
const NONE: &str = "none";

/// A checked list. Each tag is for the disk at a directory, or for all.
#[derive(Debug, Default)]
pub struct TagRules(Vec<(Option<PathBuf>, String)>);

fn is_kind(tag: &str) -> bool {
    [SSD, HDD, NONE].contains(&tag)
}

impl TagRules {
    /// Parses items `TAG` and `DIR=TAG`, separated by commas.
    pub fn parse(list: &str) -> Result<Self> {
        let mut rules: Vec<(Option<PathBuf>, String)> = Vec::new();
        for item in list.split(',').map(str::trim).filter(|it| !it.is_empty()) {
            let (dir, tag) = item.rsplit_once('=').unwrap_or(("", item));
            let dir = (!dir.is_empty()).then(|| PathBuf::from(dir.trim()));
            let tag = tag.trim().to_ascii_lowercase();
            check_tag(&tag)?;
            ensure!(
                tag != "any",
                "`any` cannot be a tag: `--disks any` means all nodes"
            );
            ensure!(
                !is_kind(&tag)
                    || !rules
                        .iter()
                        .any(|it| it.0 == dir && it.1 != tag && is_kind(&it.1)),
                "a disk has only one of the tags ssd, hdd and none; to tag one of several disks, write DIR={tag}"
            );
            rules.push((dir, tag));
        }
        let custom = Tags::from_iter(
            rules
                .iter()
                .map(|it| it.1.clone())
                .filter(|it| !is_kind(it)),
        );
        ensure!(
            custom.len() < TAGS_MAX,
            "a host has at most {} tags besides ssd and hdd",
            TAGS_MAX - 1
        );
        Ok(Self(rules))
    }

    /// The directories that the list names.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().filter_map(|it| it.0.as_deref())
    }

    /// The tags of a disk. The innermost directory that it `is_below` decides its kind, and `detected` is the default.
    pub fn of_disk(&self, is_below: &dyn Fn(&Path) -> bool, detected: Option<&str>) -> Tags {
        let own = || {
            self.0
                .iter()
                .filter(|it| it.0.as_deref().is_none_or(is_below))
        };
        let given = own().filter(|it| is_kind(&it.1)).max();
        let kind = given.map(|it| it.1.as_str()).or(detected);
        let custom = own().map(|it| it.1.as_str()).filter(|it| !is_kind(it));
        custom
            .chain(kind.filter(|it| *it != NONE))
            .map(Into::into)
            .collect()
    }
}

/// Replaces the tags in the flags of `polyfs node`, unless `list` is missing or empty.
pub fn set_flag(node_flags: &mut Vec<String>, list: Option<&str>) -> Result<()> {
    if let Some(list) = list.filter(|it| !it.is_empty()) {
        TagRules::parse(list).with_context(|| format!("this host's tags {list:?}"))?;
        node_flags.retain(|it| !it.starts_with(FLAG));
        node_flags.push(format!("{FLAG}{list}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_kind_wins_and_other_tags_add_up() {
        for (list, wanted) in [
            ("", "hdd"),
            (" Fast, /b=ssd", "fast hdd"),
            ("ssd,ssd", "ssd"),
            ("/a/=ssd,hdd,/a=x", "ssd x"),
            ("none", ""),
        ] {
            let rules = TagRules::parse(list).unwrap();
            let tags = rules.of_disk(&|dir| Path::new("/a/node").starts_with(dir), Some(HDD));
            assert_eq!(Vec::from_iter(tags).join(" "), wanted, "{list}");
        }
    }

    #[test]
    fn only_a_valid_label_replaces_the_configured_tags() {
        let mut flags = vec!["--tag=a".to_owned()];
        for bad in ["ssd,hdd", "/a=", "a b", "any"] {
            assert!(set_flag(&mut flags, Some(bad)).is_err(), "{bad}");
        }
        set_flag(&mut flags, None).unwrap();
        assert_eq!(flags, ["--tag=a"]);
        set_flag(&mut flags, Some("b")).unwrap();
        assert_eq!(flags, ["--tag=b"]);
    }
}
