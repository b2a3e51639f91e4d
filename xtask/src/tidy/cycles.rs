//! Limits import cycles among sibling modules.
//!
//! The modules of one folder form a graph, in which a module includes its submodules. Test code is left out, and so
//! are imports of the parent's own items. A folder that only groups modules, which the crate's root re-exports, does not
//! count as a module.

use std::collections::{BTreeMap, BTreeSet};

use syn::visit::{self, Visit};

use super::exceptions::Exceptions;
use super::names::is_test;
use super::{Finding, Source};

const CYCLE_MODULES_MAX: usize = 6;

/// A module's path within its crate.
type ModulePath = Vec<String>;
/// For each module of one folder, the siblings that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

pub(super) fn check(sources: &[Source], exceptions: &mut Exceptions, findings: &mut Vec<Finding>) {
    let groups = BTreeSet::from_iter(sources.iter().flat_map(groups));
    let mut folders: BTreeMap<(&str, ModulePath), Graph> = BTreeMap::new();
    for source in sources.iter().filter(|it| !it.is_test()) {
        let Some(mut module) = module_path(source) else {
            continue;
        };
        if module
            .first()
            .is_some_and(|it| groups.contains(&(source.package(), it.clone())))
        {
            module.remove(0);
        }
        let mut imports = Imports {
            module: module.clone(),
            targets: BTreeSet::new(),
        };
        imports.visit_file(&source.syntax);
        for target in imports.targets {
            let shared = module.iter().zip(&target).take_while(|(a, b)| a == b);
            let depth = shared.count();
            if let (Some(from), Some(to)) = (module.get(depth), target.get(depth)) {
                let graph = folders.entry((source.package(), module[..depth].to_vec()));
                let edges = graph.or_default().entry(from.clone()).or_default();
                edges.insert(to.clone());
            }
        }
    }
    for ((package, folder), graph) in &folders {
        let folder = format!("{package}/src/{}", folder.join("/"));
        let folder = folder.trim_end_matches('/');
        for cycle in cycles(graph) {
            if cycle.len() > CYCLE_MODULES_MAX && Some(cycle.len()) > exceptions.cycle(folder) {
                findings.push(Finding {
                    file: folder.to_owned(),
                    line: 1,
                    text: format!(
                        "{} modules import each other, at most {CYCLE_MODULES_MAX} may: {}",
                        cycle.len(),
                        cycle.join(", ")
                    ),
                });
            }
        }
    }
}

pub(super) fn module_path(source: &Source) -> Option<ModulePath> {
    let (_, file) = source.path.split_once("/src/")?;
    let mut path: ModulePath = file
        .strip_suffix(".rs")?
        .split('/')
        .map(Into::into)
        .collect();
    path.pop_if(|last| matches!(last.as_str(), "mod" | "lib" | "main"));
    Some(path)
}

/// The inline modules of a crate's root that it re-exports whole, each with the crate's folder.
fn groups(source: &Source) -> impl Iterator<Item = (&str, String)> {
    source.syntax.items.iter().filter_map(|item| match item {
        syn::Item::Mod(it) if it.content.is_some() && source.path.ends_with("/src/lib.rs") => {
            let export = format!("\npub use self::{}::*;", it.ident);
            let is_exported = source.text.contains(&export);
            is_exported.then(|| (source.package(), it.ident.to_string()))
        }
        _ => None,
    })
}

/// The strongly connected components of the graph.
fn cycles(graph: &Graph) -> BTreeSet<Vec<&str>> {
    let reach: BTreeMap<&str, BTreeSet<&str>> = graph
        .keys()
        .map(|module| (module.as_str(), reachable(graph, module)))
        .collect();
    let component = |(module, reached): (&&str, &BTreeSet<_>)| {
        let reaches_back = |other: &&str| reach.get(other).is_some_and(|it| it.contains(module));
        reached.iter().copied().filter(reaches_back).collect()
    };
    reach.iter().map(component).collect()
}

fn reachable<'a>(graph: &'a Graph, from: &'a str) -> BTreeSet<&'a str> {
    let (mut seen, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(module) = open.pop() {
        if seen.insert(module) {
            open.extend(graph.get(module).into_iter().flatten().map(String::as_str));
        }
    }
    seen
}

/// Collects the paths that start with `crate` or `super`, made absolute.
struct Imports {
    module: ModulePath,
    targets: BTreeSet<ModulePath>,
}

impl Imports {
    fn add(&mut self, path: &[String]) {
        let levels_up = path.iter().take_while(|it| *it == "super").count();
        if levels_up > 0 {
            let base = &self.module[..self.module.len().saturating_sub(levels_up)];
            self.targets.insert([base, &path[levels_up..]].concat());
        } else if path.first().is_some_and(|it| it == "crate") {
            self.targets.insert(path[1..].to_vec());
        }
    }

    fn add_tree(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let with = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        match tree {
            syn::UseTree::Path(it) => self.add_tree(&with(&it.ident), &it.tree),
            syn::UseTree::Name(it) => self.add(&with(&it.ident)),
            syn::UseTree::Rename(it) => self.add(&with(&it.ident)),
            syn::UseTree::Glob(_) => self.add(prefix),
            syn::UseTree::Group(it) => it.items.iter().for_each(|it| self.add_tree(prefix, it)),
        }
    }
}

impl<'ast> Visit<'ast> for Imports {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_test(&item.attrs) {
            self.module.push(item.ident.to_string());
            visit::visit_item_mod(self, item);
            self.module.pop();
        }
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        if !is_test(&item.attrs) {
            self.add_tree(&[], &item.tree);
        }
    }

    /// `pub(in crate::a)` is no import.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let segments = path.segments.iter().map(|it| it.ident.to_string());
        self.add(&segments.collect::<Vec<_>>());
        visit::visit_path(self, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Findings for a ring of modules in `folder`, each of which imports the next by `import`.
    fn ring(folder: &str, modules: usize, import: &str) -> Vec<Finding> {
        let source = |index: usize| {
            let text = import.replace("NEXT", &format!("m{}", (index + 1) % modules));
            Source::parse(format!("core/a/src/{folder}m{index}.rs"), text).unwrap()
        };
        let listed = "[[cycle]]\nfolder = \"core/a/src/listed\"\nmodules = 8\nreason = \"known\"";
        let (mut exceptions, mut findings) = (Exceptions::parse(listed).unwrap(), Vec::new());
        check(
            &(0..modules).map(source).collect::<Vec<_>>(),
            &mut exceptions,
            &mut findings,
        );
        findings
    }

    #[test]
    fn a_cycle_above_the_limit_is_reported_once() {
        assert_eq!(ring("", 6, "use crate::NEXT::A;"), []);
        assert_eq!(ring("", 7, "use crate::{other, NEXT::A};").len(), 1);
        assert_eq!(ring("", 7, "fn f() { crate::NEXT::f() }").len(), 1);
        let nested = ring("part/", 7, "use super::NEXT::*;");
        assert_eq!(nested[0].file, "core/a/src/part");
    }

    #[test]
    fn a_listed_cycle_may_not_grow() {
        assert_eq!(ring("listed/", 8, "use super::NEXT;"), []);
        assert_eq!(ring("listed/", 9, "use super::NEXT;").len(), 1);
    }

    #[test]
    fn a_folder_that_the_root_re_exports_hides_no_cycle() {
        let parse = |file: &str, text: &str| {
            Source::parse(format!("core/a/src/{file}.rs"), text.into()).unwrap()
        };
        let mut sources = vec![parse("lib", "mod group {}\npub use self::group::*;")];
        for index in 0..7 {
            let import = format!("use crate::m{};", (index + 1) % 7);
            sources.push(parse(&format!("group/m{index}"), &import));
        }
        let mut findings = Vec::new();
        check(&sources, &mut Exceptions::parse("").unwrap(), &mut findings);
        assert_eq!(findings[0].file, "core/a/src");
    }

    #[test]
    fn tests_do_not_count() {
        assert_eq!(
            ring("", 7, "#[cfg(test)] mod tests { use crate::NEXT; }"),
            []
        );
    }
}
