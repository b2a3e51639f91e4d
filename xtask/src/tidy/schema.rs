//! Keeps the formats in one layer: the schema crate defines every serialised type.

use syn::visit::{self, Visit};

use super::{Finding, Source};

const SCHEMA: &str = "core/schema/src/";
/// The folders of the crates that store or send cluster data.
const CRATES: &[&str] = &[
    "core",
    "node",
    "client/access",
    "client/driver",
    "store",
    "runtime-tokio",
];
/// Types that mirror or contain openraft's. `sim-tests/tests/nodes/formats.rs` pins their bytes.
const EXCEPTIONS: &[&str] = &[
    "core/replication/src/history.rs",
    "core/replication/src/ids.rs",
    "node/net/src/replica/record.rs",
    "node/raft/src/state/set_aside.rs",
];

pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    if (CRATES.contains(&source.top_folder()) || CRATES.contains(&source.package()))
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
}

impl<'ast> Visit<'ast> for Checker<'_> {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if module.ident != "tests" {
            visit::visit_item_mod(self, module);
        }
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
    fn serialised_types_live_in_the_schema() {
        let text = "#[derive(serde::Serialize)] struct A; #[derive(Deserialize)] enum B {} #[derive(Clone)] struct C;";
        assert_eq!(count("node/src/a.rs", text), 2);
        assert_eq!(count("core/schema/src/a.rs", text), 0);
    }
}
