//! Rules about the shape of a file: its header, its length, its name, its marks.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};

use super::{Finding, Source};

const FILE_LINES_MAX: usize = 800;
/// A module of such a name owns nothing in particular.
const EMPTY_NAMES: &[&str] = &["utils", "util", "manager", "helper", "helpers", "misc"];

/// Checks one file.
pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    header(source, findings);
    length(source, findings);
    name(source, findings);
    marks(source, findings);
    Items { source, findings }.visit_file(&source.syntax);
}

fn header(source: &Source, findings: &mut Vec<Finding>) {
    let first = source.text.lines().next().unwrap_or_default();
    if !first.starts_with("//!") {
        findings.push(source.at(
            1,
            "begin with //!: what this module owns and what it deliberately does not know",
        ));
    }
}

fn length(source: &Source, findings: &mut Vec<Finding>) {
    let lines = source.text.lines().count();
    if lines > FILE_LINES_MAX {
        findings.push(source.at(
            lines,
            format!(
                "{lines} lines, at most {FILE_LINES_MAX}: it hides a module that wants its own name"
            ),
        ));
    }
}

fn name(source: &Source, findings: &mut Vec<Finding>) {
    for part in source.path.trim_end_matches(".rs").split('/') {
        if EMPTY_NAMES.contains(&part) {
            findings.push(source.at(
                1,
                format!("`{part}` says nothing: name it after what it owns"),
            ));
        }
    }
}

/// Marks of unfinished work, in comments. Built from pieces so that this file passes its own check.
fn marks(source: &Source, findings: &mut Vec<Finding>) {
    let marks = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
    ];
    for (at, line) in source.text.lines().enumerate() {
        let Some((_, comment)) = line.split_once("//") else {
            continue;
        };
        let mut words = comment.split(|c: char| !c.is_ascii_alphanumeric());
        if let Some(mark) = words.find(|word| marks.contains(word)) {
            findings.push(source.at(
                at + 1,
                format!("{mark}: finish it, or say in the docs what is missing"),
            ));
        }
    }
}

struct Items<'a> {
    source: &'a Source,
    findings: &'a mut Vec<Finding>,
}

impl<'ast> Visit<'ast> for Items<'_> {
    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        let words = Vec::from_iter(call.path.segments.iter().map(|it| it.ident.to_string()));
        if let [path @ .., level] = words.as_slice()
            && matches!(level.as_str(), "debug" | "trace")
            && path == ["tracing"]
        {
            self.findings.push(self.source.at(
                call.span().start().line,
                format!("the binary omits this event: use polyfs_log::{level}!"),
            ));
        }
    }

    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        let name = item.ident.to_string();
        if item.content.is_some() && EMPTY_NAMES.contains(&name.as_str()) {
            let line = item.ident.span().start().line;
            self.findings.push(self.source.at(
                line,
                format!("`{name}` says nothing: name it after what it owns"),
            ));
        }
        visit::visit_item_mod(self, item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> Vec<String> {
        let source = Source::parse(path.to_owned(), text.to_owned()).unwrap();
        let mut findings = Vec::new();
        check(&source, &mut findings);
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_event_that_is_compiled_out_is_reported() {
        let text =
            "//! A.\nfn a() { tracing::debug!(1); tracing::info!(1); polyfs_log::debug!(1); }";
        let found = findings("a/src/lib.rs", text);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("use polyfs_log::debug!"));
    }

    #[test]
    fn a_plain_module_passes() {
        assert!(findings("core/src/a.rs", "//! Owns a.\nfn f() {}\n").is_empty());
    }

    #[test]
    fn header_name_length_and_marks_are_found() {
        let text = format!(
            "fn f() {{}} // {}{}: later\n{}",
            "TO",
            "DO",
            "\n".repeat(900)
        );
        let found = findings("core/src/utils.rs", &text);
        assert_eq!(found.len(), 4, "{found:#?}");
        assert!(found[0].starts_with("core/src/utils.rs:1: begin with"));
        assert!(found[1].contains("901 lines"));
        assert!(found[2].contains("`utils`"));
        assert!(found[3].starts_with("core/src/utils.rs:1: "));
    }
}
