//! A target with `test = false` is compiled only once, but a test in it would never run.

use std::path::Path;

use super::{Finding, Source};
use crate::workspace::{Target, Workspace};

pub(super) fn check(workspace: &Workspace, source: &Source, findings: &mut Vec<Finding>) {
    let targets = Vec::from_iter(workspace.packages.iter().flat_map(|it| &it.targets));
    if let Some(index) = source.text.lines().position(is_test_attribute)
        && !is_tested(&targets, &workspace.root.join(&source.path))
    {
        let text = "`cargo test` skips this test: set `test = true` for its target in Cargo.toml";
        findings.push(source.at(index + 1, text));
    }
}

/// `#[test]`, `#[tokio::test(..)]` and the like.
fn is_test_attribute(line: &str) -> bool {
    let attribute = line.trim_start().strip_prefix("#[");
    let path = attribute.and_then(|it| it.split([']', '(']).next());
    path.is_some_and(|it| it == "test" || it.ends_with("::test"))
}

/// A file that is no target's root belongs to the targets whose folder contains it.
fn is_tested(targets: &[&Target], file: &Path) -> bool {
    let contains = |it: &Target| it.src_path.parent().is_some_and(|it| file.starts_with(it));
    match targets.iter().find(|it| it.src_path == file) {
        Some(target) => target.test,
        None => targets.iter().any(|it| it.test && contains(it)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_tested_with_its_target() {
        let targets = [
            ("a/src/lib.rs", true),
            ("a/src/main.rs", false),
            ("b/src/lib.rs", false),
        ]
        .map(|(path, test)| Target {
            src_path: path.into(),
            test,
        });
        let tested = ["a/src/x/y.rs", "a/src/main.rs", "b/src/x.rs"]
            .map(|file| is_tested(&targets.each_ref(), Path::new(file)));
        assert_eq!(tested, [true, false, false]);
    }

    #[test]
    fn test_attributes_are_recognised() {
        let lines = ["  #[test]", "#[tokio::test(a)]", "#[cfg(test)]"];
        assert_eq!(lines.map(is_test_attribute), [true, true, false]);
    }
}
