//! Keeps the formats in one layer: `core/src/schema` defines every serialised type and imports no state machine.

use syn::visit::{self, Visit};

use super::{Finding, Source};

const SCHEMA: &str = "core/src/schema/";
/// The modules of core that the schema may use.
const ALLOWED: &[&str] = &["codec", "limits", "planted", "schema"];
/// The crates that store or send cluster data.
const CRATES: &[&str] = &["core", "node", "store", "runtime-tokio"];
/// Types whose methods need openraft or the store. `sim-tests/tests/nodes/formats.rs` pins their bytes.
const EXCEPTIONS: &[&str] = &[
    "node/src/raft/history.rs",
    "node/src/raft/state/record.rs",
    "node/src/raft/state/set_aside.rs",
];

pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    if CRATES.contains(&source.package())
        && !source.is_test()
        && !EXCEPTIONS.contains(&source.path.as_str())
    {
        Checker { source, findings }.visit_file(&source.syntax);
    }
}

struct Checker<'a> {
    source: &'a Source,
    findings: &'a mut Vec<Finding>,
}

impl Checker<'_> {
    fn report(&mut self, at: &syn::Ident, text: String) {
        self.findings
            .push(self.source.at(at.span().start().line, text));
    }

    /// Checks two consecutive segments of a path.
    fn segments(&mut self, parent: &syn::Ident, child: &syn::Ident) {
        let leaves = (parent == "crate" && !ALLOWED.iter().any(|it| child == it))
            || (parent == "super" && child == "super");
        if leaves && self.source.path.starts_with(SCHEMA) {
            self.report(child, format!("the schema must not use `{parent}::{child}`: move the type here, and import it through `super`"));
        }
    }

    fn children(&mut self, parent: &syn::Ident, tree: &syn::UseTree) {
        match tree {
            syn::UseTree::Path(it) => self.segments(parent, &it.ident),
            syn::UseTree::Name(it) => self.segments(parent, &it.ident),
            syn::UseTree::Rename(it) => self.segments(parent, &it.ident),
            syn::UseTree::Glob(_) if parent == "crate" => self.segments(parent, parent),
            syn::UseTree::Glob(_) => {}
            syn::UseTree::Group(it) => it.items.iter().for_each(|it| self.children(parent, it)),
        }
    }
}

impl<'ast> Visit<'ast> for Checker<'_> {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if module.ident != "tests" {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_use_path(&mut self, path: &'ast syn::UsePath) {
        self.children(&path.ident, &path.tree);
        visit::visit_use_path(self, path);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.segments.len() > 1 {
            self.segments(&path.segments[0].ident, &path.segments[1].ident);
        }
        visit::visit_path(self, path);
    }

    fn visit_meta_list(&mut self, list: &'ast syn::MetaList) {
        if list.path.is_ident("derive")
            && list.tokens.to_string().to_lowercase().contains("serialize")
            && !self.source.path.starts_with(SCHEMA)
        {
            self.report(
                &list.path.segments[0].ident,
                format!("move this serialised type to {SCHEMA}"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        let mut findings = Vec::new();
        check(
            &Source::parse(path.into(), text.into()).unwrap(),
            &mut findings,
        );
        findings.len()
    }

    #[test]
    fn the_schema_imports_no_state_machine() {
        let text = "use crate::{codec, region::apply}; use super::super::join; use super::ids; struct A(crate::client::Client);";
        assert_eq!(count("core/src/schema/a.rs", text), 3);
        assert_eq!(count("core/src/master/a.rs", text), 0);
    }

    #[test]
    fn serialised_types_live_in_the_schema() {
        let text = "#[derive(serde::Serialize)] struct A; #[derive(Deserialize)] enum B {} #[derive(Clone)] struct C;";
        assert_eq!(count("node/src/a.rs", text), 2);
        assert_eq!(count("core/src/schema/a.rs", text), 0);
    }
}
