//! Keeps the product from using the released items in `compat` modules.
//!
//! A path is *old* if it leads through a `compat` module, or through a `pub use` of an old path. The product may only
//! re-export such a path. Methods cannot be resolved without types, so old ones must be deprecated for rustc to find.

use std::collections::BTreeSet;

use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::visit::{self, Visit};

use super::cycles::module_path;
use super::names::is_test;
use super::{Finding, Source};

/// These may use old items, as tests may.
const HARNESS_FOLDERS: &[&str] = &["harness", "jepsen", "sim-tests", "xtask"];

/// A path that starts with a crate's name.
type FullPath = Vec<String>;

pub(super) fn check(sources: &[Source], findings: &mut Vec<Finding>) {
    let (compat, product): (Vec<_>, Vec<_>) = sources
        .iter()
        .filter(|it| !it.is_test() && !HARNESS_FOLDERS.contains(&it.top_folder()))
        .partition(|it| it.is_compat());
    check_methods(&compat, findings);

    let files = Vec::from_iter(product.into_iter().filter_map(FilePaths::of));
    let old = OldPaths::of(&files);
    for file in &files {
        for (line, path) in file.uses.iter().filter(|(_, path)| old.contains(path)) {
            let text = format!(
                "`{}` remains only for compatibility: use its replacement",
                path.join("::")
            );
            findings.push(file.source.at(*line, text));
        }
    }
}

/// Requires `#[deprecated]` on the public methods and constants that `compat` modules add to current types.
fn check_methods(compat: &[&Source], findings: &mut Vec<Finding>) {
    let items = || {
        compat
            .iter()
            .flat_map(|source| source.syntax.items.iter().map(move |it| (source, it)))
    };
    let old_types = Vec::from_iter(items().filter_map(|(source, item)| match item {
        syn::Item::Struct(it) => Some((source.package(), &it.ident)),
        syn::Item::Enum(it) => Some((source.package(), &it.ident)),
        _ => None,
    }));
    for (source, item) in items() {
        if let syn::Item::Impl(block) = item
            && let syn::Type::Path(owner) = &*block.self_ty
            && let Some(owner) = owner.path.segments.last()
            && !old_types.contains(&(source.package(), &owner.ident))
        {
            for name in block.items.iter().filter_map(lacks_deprecation) {
                let text = format!("mark `{name}` as #[deprecated], so that rustc finds its uses");
                findings.push(source.at(name.span().start().line, text));
            }
        }
    }
}

/// The name of a public member that is not deprecated.
fn lacks_deprecation(member: &syn::ImplItem) -> Option<&syn::Ident> {
    let (attributes, visibility, name) = match member {
        syn::ImplItem::Fn(it) => (&it.attrs, &it.vis, &it.sig.ident),
        syn::ImplItem::Const(it) => (&it.attrs, &it.vis, &it.ident),
        _ => return None,
    };
    let is_deprecated = attributes.iter().any(|it| it.path().is_ident("deprecated"));
    (matches!(visibility, syn::Visibility::Public(_)) && !is_deprecated).then_some(name)
}

struct OldPaths<'a> {
    exported: BTreeSet<&'a [String]>,
    /// The current modules. One may share its name with an old function.
    modules: BTreeSet<&'a [String]>,
}

impl<'a> OldPaths<'a> {
    fn of(files: &'a [FilePaths<'_>]) -> Self {
        let mut old = Self {
            exported: BTreeSet::new(),
            modules: files.iter().map(|it| &it.module[..]).collect(),
        };
        let mut has_grown = true;
        while has_grown {
            has_grown = false;
            for (name, target) in files.iter().flat_map(|it| &it.exports) {
                has_grown |= old.contains(target) && old.exported.insert(name);
            }
        }
        old
    }

    fn contains(&self, path: &[String]) -> bool {
        let mut parents = (1..path.len()).map(|len| &path[..len]);
        (path[0].starts_with("polyfs_") && path.iter().any(|it| it == "compat"))
            || self.exported.contains(path)
            || parents.any(|it| self.exported.contains(it) && !self.modules.contains(it))
    }
}

/// The paths in one file, outside its tests.
struct FilePaths<'a> {
    source: &'a Source,
    module: FullPath,
    /// Each imported name, and its target.
    imports: Vec<(String, FullPath)>,
    /// The path that each `pub use` creates, and its target.
    exports: Vec<(FullPath, FullPath)>,
    /// All other paths, with their lines.
    uses: Vec<(usize, FullPath)>,
}

impl<'a> FilePaths<'a> {
    fn of(source: &'a Source) -> Option<Self> {
        let name = match source.package() {
            "cli/support" => "cli-support",
            folder => folder.rsplit('/').next()?,
        };
        let mut module = module_path(source)?;
        module.insert(0, format!("polyfs_{}", name.replace('-', "_")));
        let mut file = Self {
            source,
            module,
            imports: Vec::new(),
            exports: Vec::new(),
            uses: Vec::new(),
        };
        file.visit_file(&source.syntax);
        Some(file)
    }

    /// A path that starts with neither a keyword nor an imported name counts as another crate's, and stays as it is.
    fn resolve(&self, path: &[String]) -> FullPath {
        let mut full = match path[0].as_str() {
            "crate" => self.module[..1].to_vec(),
            "self" | "super" => self.module.clone(),
            "compat" => [&self.module, &path[..1]].concat(),
            first => match self.imports.iter().rfind(|(name, _)| name == first) {
                Some((_, target)) => target.clone(),
                None => path[..1].to_vec(),
            },
        };
        for (index, segment) in path.iter().enumerate() {
            if segment == "super" && full.len() > 1 {
                full.pop();
            } else if index > 0 && segment != "self" {
                full.push(segment.clone());
            }
        }
        full
    }

    fn import(&mut self, prefix: &[String], tree: &syn::UseTree, is_public: bool) {
        let with = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        let line = tree.span().start().line;
        let (name, target) = match tree {
            syn::UseTree::Path(it) => return self.import(&with(&it.ident), &it.tree, is_public),
            syn::UseTree::Group(group) => {
                return group
                    .items
                    .iter()
                    .for_each(|it| self.import(prefix, it, is_public));
            }
            // A public glob counts as a use, because it would hide which names are old.
            syn::UseTree::Glob(_) => return self.uses.push((line, self.resolve(prefix))),
            syn::UseTree::Rename(it) => (it.rename.to_string(), self.resolve(&with(&it.ident))),
            syn::UseTree::Name(it) => {
                let target = self.resolve(&with(&it.ident));
                (target[target.len() - 1].clone(), target)
            }
        };
        self.imports.push((name.clone(), target.clone()));
        if is_public {
            self.exports
                .push(([&self.module[..], &[name]].concat(), target));
        } else {
            self.uses.push((line, target));
        }
    }
}

impl Visit<'_> for FilePaths<'_> {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if !is_test(&item.attrs) {
            self.module.push(item.ident.to_string());
            visit::visit_item_mod(self, item);
            self.module.pop();
        }
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !is_test(&item.attrs) {
            let is_public = matches!(item.vis, syn::Visibility::Public(_));
            self.import(&[], &item.tree, is_public);
        }
    }

    /// A single name in lower case is taken for a variable, unless it is called.
    fn visit_expr_path(&mut self, expression: &syn::ExprPath) {
        let name = expression.path.get_ident().map(ToString::to_string);
        if !name.is_some_and(|it| it.starts_with(char::is_lowercase)) {
            visit::visit_expr_path(self, expression);
        }
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        match &*call.func {
            syn::Expr::Path(function) => visit::visit_expr_path(self, function),
            other => self.visit_expr(other),
        }
        call.args.iter().for_each(|it| self.visit_expr(it));
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        let parser = Punctuated::<syn::Expr, syn::Token![,]>::parse_terminated;
        for argument in call.parse_body_with(parser).unwrap_or_default() {
            self.visit_expr(&argument);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments = Vec::from_iter(path.segments.iter().map(|it| it.ident.to_string()));
        let line = path.segments[0].ident.span().start().line;
        self.uses.push((line, self.resolve(&segments)));
        visit::visit_path(self, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of findings for one file, beside a crate with some old items.
    fn count(path: &str, text: &str) -> usize {
        let files = [
            ("core/a/src/lib.rs", "pub use crate::compat::{cuts, plan};"),
            ("core/a/src/plan.rs", "pub use crate::compat::Old;"),
            ("core/b/src/lib.rs", "pub use polyfs_a::plan::Old as Older;"),
            (path, text),
        ];
        let sources = files.map(|(path, text)| Source::parse(path.into(), text.into()).unwrap());
        let mut findings = Vec::new();
        check(&sources, &mut findings);
        findings.len()
    }

    #[test]
    fn only_tests_and_compat_modules_may_use_old_paths() {
        for text in [
            "use crate::compat::Old;",
            "pub use crate::compat::*;",
            "use super::plan::{New, Old};",
            "use polyfs_a::cuts::Point;",
            "use polyfs_a::{self as a}; fn f() { a::plan() }",
            "fn f() { assert!(polyfs_b::Older::is_set()) }",
            "pub use crate::compat::Own; fn f(_: Vec<Own>) {}",
            "pub use crate::compat::own; fn f() { own() }",
        ] {
            assert_eq!(count("core/a/src/user.rs", text), 1, "{text}");
            assert_eq!(count("core/a/src/tests.rs", text), 0, "{text}");
            assert_eq!(count("core/a/src/compat/user.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn other_items_may_have_the_same_names() {
        for text in [
            "use crate::plan::New;",
            "use tokio_util::compat::Compat;",
            "struct Old; fn f(_: Old) {}",
            "pub use crate::compat::own; fn f(own: u8) -> u8 { own }",
            "#[cfg(test)] mod tests { use crate::plan::Old; }",
        ] {
            assert_eq!(count("core/a/src/user.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn an_old_member_of_a_current_type_must_be_deprecated() {
        for (text, expected) in [
            ("impl New { pub fn f() {} pub const C: u8 = 0; }", 2),
            ("impl New { #[deprecated] pub fn f() {} fn g() {} }", 0),
            ("pub struct Old; impl Old { pub fn f() {} }", 0),
        ] {
            assert_eq!(count("core/a/src/compat.rs", text), expected, "{text}");
        }
    }
}
