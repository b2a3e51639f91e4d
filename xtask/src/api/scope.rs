//! Converts rustdoc's syntax into [`Term`]s: expands aliases, fills in default arguments and resolves associated types.

use std::collections::BTreeSet;

use rustdoc_types::{
    AssocItemConstraintKind, FunctionHeader, FunctionSignature, GenericArg, GenericArgs,
    GenericBound, GenericParamDef, GenericParamDefKind, Generics, Impl, ItemEnum, Path,
    PreciseCapturingArg, TraitBoundModifier, Type, WherePredicate,
};

use super::index::{Api, ItemId, Target};
use super::term::{Bindings, ELIDED, Head, PLUS, Term};

/// A place in a crate, with the values of the generic parameters that are visible there.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    api: &'a Api,
    krate: usize,
    bindings: Bindings,
}

/// The generics of any item that can have them.
pub(super) fn generics(item: &ItemEnum) -> &Generics {
    static NONE: Generics = Generics {
        params: Vec::new(),
        where_predicates: Vec::new(),
    };
    match item {
        ItemEnum::Struct(it) => &it.generics,
        ItemEnum::Enum(it) => &it.generics,
        ItemEnum::Union(it) => &it.generics,
        ItemEnum::Trait(it) => &it.generics,
        ItemEnum::TypeAlias(it) => &it.generics,
        ItemEnum::Function(it) => &it.generics,
        ItemEnum::Impl(it) => &it.generics,
        ItemEnum::AssocType { generics, .. } => generics,
        _ => &NONE,
    }
}

/// The parameters that a user can write, which excludes those behind `impl Trait`.
pub(super) fn parameters(item: &ItemEnum) -> impl Iterator<Item = &GenericParamDef> {
    generics(item).params.iter().filter(|parameter| {
        !matches!(parameter.kind, GenericParamDefKind::Type { is_synthetic, .. } if is_synthetic)
    })
}

/// An item's own parameters, as arguments for it or for its counterpart.
pub(super) fn own_arguments(item: &ItemEnum) -> Vec<Term> {
    let argument = |parameter: &GenericParamDef| match parameter.kind {
        GenericParamDefKind::Lifetime { .. } => Head::Lifetime(parameter.name.clone()),
        _ => Head::Parameter(parameter.name.clone()),
    };
    parameters(item).map(argument).map(Term::leaf).collect()
}

/// A type or trait applied to `arguments`. For an alias, the type that it stands for.
pub(super) fn instantiate(api: &Api, target: &Target, arguments: Vec<Term>) -> Term {
    let id = match target {
        Target::Item(id) => *id,
        Target::Foreign(name) => return Term::new(Head::Foreign(name.0.clone()), arguments),
    };
    let item = &api.item(id).inner;
    let (constraints, arguments): (Vec<_>, Vec<_>) = arguments
        .into_iter()
        .partition(|term| matches!(term.head, Head::Constraint(_)));
    let scope = Scope::new(api, id).bind(item, &arguments);
    if let ItemEnum::TypeAlias(alias) = item {
        return scope.type_(&alias.type_);
    }
    let values = parameters(item).map(|parameter| scope.parameter(&parameter.name));
    let head = Head::Item(id, api.defined_path(id));
    Term::new(head, values.chain(constraints).collect())
}

/// `subject: bound`.
fn requirement(subject: &Term, bound: Term) -> Term {
    Term::syntax("", ": ", "", vec![subject.clone(), bound])
}

/// These requirements, and those that follow from the supertraits of the workspace's traits.
pub(super) fn with_supertraits(api: &Api, mut pending: Vec<Term>) -> BTreeSet<Term> {
    let mut all = BTreeSet::new();
    while let Some(term) = pending.pop() {
        if let [subject, bound] = term.arguments.as_slice()
            && let Head::Item(id, _) = bound.head
            && let item @ ItemEnum::Trait(definition) = &api.item(id).inner
        {
            let scope = Scope::new(api, id).with_self(subject.clone());
            let scope = scope.bind(item, &bound.arguments);
            let supertraits = definition.bounds.iter().map(|it| scope.bound(it));
            pending.extend(supertraits.map(|it| requirement(subject, it)));
        }
        all.insert(term);
    }
    all
}

impl<'a> Scope<'a> {
    /// The scope of an item, in which each parameter stands for itself.
    pub(super) fn new(api: &'a Api, item: ItemId) -> Self {
        Self::with(api, item, Bindings::new())
    }

    pub(super) fn with(api: &'a Api, item: ItemId, bindings: Bindings) -> Self {
        Self {
            api,
            krate: item.krate,
            bindings,
        }
    }

    /// The scope of an `impl` block in which its parameters are variables, for [`Term::matches`].
    pub(super) fn pattern(api: &'a Api, block: ItemId) -> Self {
        let names = parameters(&api.item(block).inner).map(|parameter| &parameter.name);
        let variables = names.map(|name| (name.clone(), Term::leaf(Head::Variable(name.clone()))));
        Self::with(api, block, variables.collect())
    }

    pub(super) fn with_self(mut self, value: Term) -> Self {
        self.bindings.insert("Self".to_owned(), value);
        self
    }

    /// Gives an item's parameters these values by position, and their defaults to the rest.
    pub(super) fn bind(mut self, item: &ItemEnum, arguments: &[Term]) -> Self {
        let is_lifetime = |term: &&Term| match &term.head {
            Head::Lifetime(_) => true,
            Head::Variable(name) => name.starts_with('\''),
            _ => false,
        };
        let mut lifetimes = arguments.iter().filter(is_lifetime).cloned();
        let mut others = arguments.iter().filter(|it| !is_lifetime(it)).cloned();
        for parameter in parameters(item) {
            let value = match &parameter.kind {
                GenericParamDefKind::Lifetime { .. } => {
                    lifetimes.next().or_else(|| Some(self.lifetime(ELIDED)))
                }
                GenericParamDefKind::Type { default, .. } => others
                    .next()
                    .or_else(|| default.as_ref().map(|it| self.type_(it))),
                GenericParamDefKind::Const { default, .. } => {
                    others.next().or_else(|| default.as_deref().map(Term::text))
                }
            };
            let value = value.unwrap_or_else(|| Term::text("_"));
            self.bindings.insert(parameter.name.clone(), value);
        }
        self
    }

    fn parameter(&self, name: &str) -> Term {
        let bound = self.bindings.get(name).cloned();
        bound.unwrap_or_else(|| Term::leaf(Head::Parameter(name.to_owned())))
    }

    fn lifetime(&self, name: &str) -> Term {
        let bound = self.bindings.get(name).cloned();
        bound.unwrap_or_else(|| Term::leaf(Head::Lifetime(name.to_owned())))
    }

    fn constant(&self, expression: &str) -> Term {
        let bound = self.bindings.get(expression).cloned();
        bound.unwrap_or_else(|| Term::text(expression))
    }

    pub(super) fn type_(&self, type_: &Type) -> Term {
        let wrap = |before, after, inner| Term::syntax(before, "", after, vec![self.type_(inner)]);
        match type_ {
            Type::ResolvedPath(path) => self.path(path),
            Type::Generic(name) => self.parameter(name),
            Type::Primitive(name) => Term::text(name),
            Type::Infer => Term::text("_"),
            Type::Tuple(types) => self.tuple(types),
            Type::Slice(inner) => wrap("[", "]", inner),
            Type::Pat { type_, .. } => self.type_(type_),
            Type::Array { type_, len } => {
                Term::syntax("[", "; ", "]", vec![self.type_(type_), self.constant(len)])
            }
            Type::RawPointer { is_mutable, type_ } => {
                wrap(if *is_mutable { "*mut " } else { "*const " }, "", type_)
            }
            Type::BorrowedRef {
                lifetime,
                is_mutable,
                type_,
            } => {
                let lifetime = self.lifetime(lifetime.as_deref().unwrap_or(ELIDED));
                let between = if *is_mutable { " mut " } else { " " };
                Term::syntax("&", between, "", vec![lifetime, self.type_(type_)])
            }
            Type::FunctionPointer(pointer) => {
                let safety = if pointer.header.is_unsafe {
                    "unsafe "
                } else {
                    ""
                };
                let signature = self.signature(&pointer.sig, &pointer.header);
                Term::syntax(safety, "", "", vec![signature])
            }
            Type::ImplTrait(bounds) => self.bounds("impl ", bounds),
            Type::DynTrait(object) => {
                let traits = object.traits.iter().map(|it| self.path(&it.trait_));
                let lifetime = object.lifetime.iter().map(|it| self.lifetime(it));
                Term::syntax("dyn ", PLUS, "", traits.chain(lifetime).collect())
            }
            Type::QualifiedPath {
                name,
                args,
                self_type,
                trait_,
            } => {
                let (owner, arguments) = (self.type_(self_type), self.arguments(args.as_deref()));
                let resolved = trait_.as_ref().filter(|_| arguments.is_empty());
                let resolved = resolved.and_then(|it| self.associated_type(&owner, it, name));
                resolved.unwrap_or_else(|| {
                    let arguments = [vec![owner], arguments].concat();
                    Term::syntax("", ", ", &format!("::{name}"), arguments)
                })
            }
        }
    }

    fn tuple<'t>(&self, types: impl IntoIterator<Item = &'t Type>) -> Term {
        let types = types.into_iter().map(|it| self.type_(it));
        Term::syntax("(", ", ", ")", types.collect())
    }

    /// The value of `<owner as Trait>::name`, if exactly one `impl` of the workspace applies.
    fn associated_type(&self, owner: &Term, trait_: &Path, name: &str) -> Option<Term> {
        let api = self.api;
        let blocks = api.impls.get(&Some(api.resolve(self.krate, trait_.id)))?;
        let mut applicable = blocks.iter().filter_map(|&id| {
            let (block, mut bindings) = (api.impl_block(id)?, Bindings::new());
            let pattern = Scope::pattern(api, id).type_(&block.for_);
            let applies =
                matches!(pattern.head, Head::Item(..)) && pattern.matches(owner, &mut bindings);
            applies.then_some((id, block, bindings))
        });
        let (id, block, bindings) = applicable.next().filter(|_| applicable.next().is_none())?;
        let members = api.members(id, &block.items);
        let (_, member) = members.into_iter().find(|it| it.0 == name)?;
        let ItemEnum::AssocType { type_, .. } = &api.item(member).inner else {
            return None;
        };
        let scope = Scope::with(api, id, bindings).with_self(owner.clone());
        Some(scope.type_(type_.as_ref()?))
    }

    fn path(&self, path: &Path) -> Term {
        let target = self.api.resolve(self.krate, path.id);
        instantiate(self.api, &target, self.arguments(path.args.as_deref()))
    }

    fn arguments(&self, arguments: Option<&GenericArgs>) -> Vec<Term> {
        match arguments {
            None => Vec::new(),
            Some(GenericArgs::ReturnTypeNotation) => vec![Term::text("..")],
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                vec![self.tuple(inputs), self.output(output.as_ref())]
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let arguments = args.iter().map(|argument| match argument {
                    GenericArg::Lifetime(name) => self.lifetime(name),
                    GenericArg::Type(type_) => self.type_(type_),
                    GenericArg::Const(it) => self.constant(it.value.as_ref().unwrap_or(&it.expr)),
                    GenericArg::Infer => Term::text("_"),
                });
                let constraints = constraints.iter().map(|constraint| {
                    let (sign, value) = match &constraint.binding {
                        AssocItemConstraintKind::Equality(value) => (" = ", self.value(value)),
                        AssocItemConstraintKind::Constraint(it) => (": ", self.bounds("", it)),
                    };
                    let head = Head::Constraint(format!("{}{sign}", constraint.name));
                    Term::new(head, vec![value])
                });
                arguments.chain(constraints).collect()
            }
        }
    }

    fn value(&self, value: &rustdoc_types::Term) -> Term {
        match value {
            rustdoc_types::Term::Type(type_) => self.type_(type_),
            rustdoc_types::Term::Constant(constant) => self.constant(&constant.expr),
        }
    }

    fn output(&self, output: Option<&Type>) -> Term {
        output.map_or_else(|| self.tuple([]), |it| self.type_(it))
    }

    /// A function's types, without its generics and the names of its parameters.
    pub(super) fn signature(&self, signature: &FunctionSignature, header: &FunctionHeader) -> Term {
        let is_method = signature.inputs.first().is_some_and(|it| it.0 == "self");
        let before = format!(
            "{}fn({}",
            if header.is_async { "async " } else { "" },
            if is_method { "self: " } else { "" },
        );
        let inputs = signature.inputs.iter().map(|it| self.type_(&it.1));
        let inputs = Term::syntax(&before, ", ", ")", inputs.collect());
        let output = self.output(signature.output.as_ref());
        Term::syntax("", " -> ", "", vec![inputs, output])
    }

    /// `Trait for Type`, or the type alone for an inherent `impl`. The type is the last argument.
    pub(super) fn impl_header(&self, block: &Impl) -> Term {
        let owner = self.type_(&block.for_);
        let scope = self.clone().with_self(owner.clone());
        let trait_ = block.trait_.iter().map(|path| scope.path(path));
        Term::syntax("impl ", " for ", "", trait_.chain([owner]).collect())
    }

    pub(super) fn bounds(&self, before: &str, bounds: &[GenericBound]) -> Term {
        let bounds = bounds.iter().map(|bound| self.bound(bound));
        Term::syntax(before, PLUS, "", bounds.collect())
    }

    fn bound(&self, bound: &GenericBound) -> Term {
        match bound {
            GenericBound::TraitBound { .. } if is_maybe_sized(bound) => Term::text("?Sized"),
            GenericBound::TraitBound { trait_, .. } => self.path(trait_),
            GenericBound::Outlives(name) => self.lifetime(name),
            GenericBound::Use(captures) => {
                let captures = captures.iter().map(|capture| match capture {
                    PreciseCapturingArg::Lifetime(name) => self.lifetime(name),
                    PreciseCapturingArg::Param(name) => self.parameter(name),
                });
                Term::syntax("use<", ", ", ">", captures.collect())
            }
        }
    }

    /// Each requirement of an item's generics as `Type: Bound`, wherever it is written, the implicit `Sized` included.
    pub(super) fn requirements(&self, item: &ItemEnum) -> BTreeSet<Term> {
        let mut written: Vec<(Term, &[GenericBound])> = Vec::new();
        let mut outlives: Vec<(&String, &[String])> = Vec::new();
        let mut all = BTreeSet::new();
        for parameter in parameters(item) {
            match &parameter.kind {
                GenericParamDefKind::Type { bounds, .. } => {
                    let subject = self.parameter(&parameter.name);
                    all.insert(requirement(&subject, Term::text("Sized")));
                    written.push((subject, bounds));
                }
                GenericParamDefKind::Lifetime { outlives: others } => {
                    outlives.push((&parameter.name, others));
                }
                GenericParamDefKind::Const { .. } => {}
            }
        }
        for predicate in &generics(item).where_predicates {
            match predicate {
                WherePredicate::BoundPredicate { type_, bounds, .. } => {
                    written.push((self.type_(type_), bounds));
                }
                WherePredicate::LifetimePredicate {
                    lifetime,
                    outlives: others,
                } => outlives.push((lifetime, others)),
                WherePredicate::EqPredicate { lhs, rhs } => {
                    let sides = vec![self.type_(lhs), self.value(rhs)];
                    all.insert(Term::syntax("", " = ", "", sides));
                }
            }
        }
        for (subject, bounds) in written {
            for bound in bounds {
                if is_maybe_sized(bound) {
                    all.remove(&requirement(&subject, Term::text("Sized")));
                } else {
                    all.insert(requirement(&subject, self.bound(bound)));
                }
            }
        }
        for (name, others) in outlives {
            let subject = self.lifetime(name);
            all.extend(
                others
                    .iter()
                    .map(|it| requirement(&subject, self.lifetime(it))),
            );
        }
        all
    }
}

fn is_maybe_sized(bound: &GenericBound) -> bool {
    matches!(bound, GenericBound::TraitBound { modifier, .. } if *modifier == TraitBoundModifier::Maybe)
}
