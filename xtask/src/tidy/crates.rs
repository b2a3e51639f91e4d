//! Rules about a crate's sources as a whole: its size, and that it includes no file of another crate.

use std::collections::BTreeMap;

use super::{Finding, Source};

/// With tests. A crate is the unit of compilation, so its size bounds the cost of an edit.
const CRATE_LINES_MAX: usize = 35_000;

pub(super) fn check(sources: &[Source], findings: &mut Vec<Finding>) {
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for source in sources {
        for (index, line) in source.text.lines().enumerate() {
            *sizes.entry(source.package()).or_default() += 1;
            if line.trim_start().starts_with("#[path") {
                findings.push(source.at(
                    index + 1,
                    "depend on the module's crate instead of including its file",
                ));
            }
        }
    }
    for (package, lines) in sizes {
        if lines > CRATE_LINES_MAX {
            findings.push(Finding {
                file: format!("{package}/Cargo.toml"),
                line: 1,
                text: format!("{lines} lines, at most {CRATE_LINES_MAX}: split the crate"),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(files: &[(&str, &str)]) -> Vec<Finding> {
        let parse =
            |(path, text): &(&str, &str)| Source::parse((*path).into(), (*text).into()).unwrap();
        let mut findings = Vec::new();
        check(&files.iter().map(parse).collect::<Vec<_>>(), &mut findings);
        findings
    }

    #[test]
    fn tests_count_towards_their_own_crate() {
        let half = "\n".repeat(CRATE_LINES_MAX / 2 + 1);
        assert_eq!(
            findings(&[("core/a/src/lib.rs", &half), ("core/b/src/lib.rs", &half)]),
            []
        );
        let found = findings(&[
            ("core/a/src/lib.rs", &half),
            ("core/a/tests/main.rs", &half),
        ]);
        assert_eq!(found[0].file, "core/a/Cargo.toml");
    }

    #[test]
    fn an_included_file_is_reported() {
        let found = findings(&[("a/src/lib.rs", "\n#[path = \"../../b/src/c.rs\"]\nmod c;")]);
        assert_eq!(found[0].line, 2);
    }
}
