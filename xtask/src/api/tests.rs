//! Runs rustdoc on small crates, and checks which differences the comparison finds.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use rustdoc_types::FORMAT_VERSION;

use super::compare::compare;
use super::index::{Api, Features};
use super::rustdoc::{FLAGS, format_version, read_crate};

/// Each line is the old source, the new source and the kinds of differences between them.
const CASES: &str = "
pub fn f() {} | | path-removed
pub fn f() {} | pub(crate) fn f() {} | path-removed
pub struct A; | pub struct B; | path-removed
pub struct A; pub fn f(_: A) {} | pub struct B; pub use B as A; pub fn f(_: B) {} |
pub struct A; | mod m { pub struct A; } pub use m::*; |
pub mod m { pub struct A; } | mod m { pub struct A; } pub use m::*; | path-removed
pub struct A; | pub mod x { pub struct A; } pub mod y { pub struct A; } pub use {x::*, y::*}; | path-removed
pub struct A; | pub mod x { pub struct A(u8); } pub use x::*; pub struct A; |
pub mod f {} pub fn f() {} | pub mod f {} | path-removed
pub enum E { V } pub use E::*; | pub enum E { V } | path-removed
pub use std::fs::File; | pub use std::fs::DirEntry as File; | type-changed
pub struct A; pub use A as B; | pub struct A; pub struct B; | type-changed
pub fn f() {} | #[cfg(not(feature = \"x\"))] pub fn f() {} | feature-required
pub struct A; impl A { pub fn f() {} } | pub struct A; #[cfg(not(feature = \"x\"))] impl A { pub fn f() {} } | feature-required
pub struct A {} | pub enum A {} | form-changed
pub const A: u8 = 0; | pub static A: u8 = 0; | form-changed
pub struct A(pub u8); | pub struct A { pub a: u8 } | form-changed
pub enum E { V } | pub enum E { V() } | form-changed
pub enum E { V } | pub enum F { V } pub type E = F; | became-alias
pub struct A(pub u8); | pub struct B(pub u8); pub type A = B; | became-alias
pub struct A { pub a: u8 } impl A { pub fn f(self) {} } | pub struct B<T> { pub a: T } impl<T: Copy> B<T> { pub fn f(self) {} } pub type A = B<u8>; |
pub struct A { pub a: u8 } | pub struct B<T> { pub a: T } pub type A = B<u16>; | type-changed
pub struct A { pub a: u8 } | pub trait T { type X; } pub struct P; impl T for P { type X = u8; } pub struct B<Q: T> { pub a: Q::X } pub type A = B<P>; |
pub type A = u8; | pub type A = u16; | type-changed
pub type A = u8; pub fn f(_: A) {} | pub type A = u8; pub fn f(_: u8) {} |
pub const A: u8 = 0; | pub const A: u16 = 0; | type-changed
pub const A: [u8; 1] = [0]; | pub const A: [u8; 2] = [0; 2]; | type-changed
pub struct A { pub a: u8, b: u8 } | pub struct A { a: u8, b: u8 } | field-removed
pub struct A { pub a: u8 } | pub struct A { pub a: u8, pub b: u8 } | field-added
pub struct A { pub a: u8 } | pub struct A { pub a: u8, b: u8 } | field-added
pub struct A { a: u8 } | #[non_exhaustive] pub struct A { a: u8, pub b: u8 } |
#[non_exhaustive] pub struct A {} | #[non_exhaustive] pub struct A { pub a: u8 } |
pub struct A {} | #[non_exhaustive] pub struct A {} | non-exhaustive-added
pub enum E { V } | #[non_exhaustive] pub enum E { V } | non-exhaustive-added
pub enum E { V {} } | pub enum E { #[non_exhaustive] V {} } | non-exhaustive-added
#[repr(u8)] pub enum E { V } | #[repr(u16)] pub enum E { V } | repr-changed
pub enum E { V, W } | pub enum E { V } | variant-removed
pub enum E { V, W } | pub enum E { W, V } | variant-moved
pub enum E { V = 1 } | pub enum E { V = 2 } | variant-moved
pub enum E { V } | pub enum E { V, W } | variant-added
#[non_exhaustive] pub enum E { V } | #[non_exhaustive] pub enum E { V, W } | variant-appended
#[non_exhaustive] pub enum E { V } | #[non_exhaustive] pub enum E { W, V } | variant-added variant-moved
pub trait Serialize {} pub enum E { V } impl Serialize for E {} | pub trait Serialize {} pub enum E { V, W } impl Serialize for E {} | variant-appended
pub enum E { V(u8) } | pub enum E { V(u16) } | type-changed
pub enum E { V { a: u8 } } | pub enum E { V { b: u8 } } | field-added field-removed
pub struct A; impl A { pub fn f() {} } | pub struct A; impl A { fn f() {} } | member-removed
pub struct A; impl A { pub const C: u8 = 0; } | pub struct A; impl A { pub const C: i8 = 0; } | type-changed
pub struct A; impl A { pub fn f(&self) {} } | pub struct A; impl A { pub fn f(&mut self) {} } | signature-changed
pub struct A; impl A { pub fn f(&self) {} } | pub struct A; impl A { pub fn f(_: &Self) {} } | signature-changed
pub struct A; impl A { pub fn f(a: u8) -> A { A } } | pub struct A; impl A { pub const fn f(b: u8) -> Self { A } } |
pub struct A<T>(T); impl<T> A<T> { pub fn f() {} } | pub struct A<T>(T); impl A<u8> { pub fn f() {} } | member-removed
pub struct A<T>(T); impl<T> A<T> { pub fn f() {} } | pub struct A<T>(T); impl<T: Copy> A<T> { pub fn f() {} } | bounds-changed
pub struct A<'a, T>(&'a T); impl<'a, T> A<'a, T> { pub fn f(_: &'a T) {} } | pub struct A<'b, U>(&'b U); impl<'c, V> A<'c, V> { pub fn f(_: &'c V) {} } |
pub fn f() {} | pub fn f(_: u8) {} | signature-changed
pub fn f() {} | pub async fn f() {} | signature-changed
pub fn f() {} | pub unsafe fn f() {} | signature-changed
pub const fn f() {} | pub fn f() {} | signature-changed
pub fn f(_: &str) {} | pub fn f(_: &'static str) {} | signature-changed
pub fn f() -> impl Copy + Send {} | pub fn f() -> impl Copy {} | signature-changed
pub fn f(_: impl Fn(u8)) {} | pub fn f(_: impl Fn(i8)) {} | signature-changed
pub struct A; pub fn f(_: A) {} | pub struct A; pub mod m { pub struct A; } pub fn f(_: m::A) {} | signature-changed
pub fn f<'a, T: Copy + Send>(_: &'a T) {} | pub fn f<'b, U>(_: &'b U) where U: Send {} |
pub fn f<T>(_: T) {} | pub fn f<T: Copy>(_: T) {} | bounds-changed
pub trait S: Copy {} pub trait R: S {} pub fn f<T: R>() {} | pub trait S: Copy {} pub trait R: S {} pub fn f<T: R + Copy>() {} |
pub trait R: Copy {} pub fn f<T: R>() {} | pub trait R: Copy {} pub fn f<T: R + Send>() {} | bounds-changed
pub fn f<T: ?Sized>(_: &T) {} | pub fn f<T>(_: &T) {} | bounds-changed
pub fn f<T>() {} | pub fn f<T, U>() {} | generics-changed
pub struct A(u8); | pub struct A<T>(T); | generics-changed
pub struct A(u8); pub fn f(_: A) {} | pub struct A<T = u8>(T); pub fn f(_: A) {} |
pub struct A<T = u8>(T); | pub struct A<T = i8>(T); | generics-changed
pub trait T { fn f(); } | pub trait T {} | member-removed
pub trait T { fn f(); } | pub trait T { fn f(); fn g(); } | required-item-added
pub trait T { fn f() {} } | pub trait T { fn f(); } | required-item-added
pub trait T {} | pub trait T { type A; } | required-item-added
pub trait T { fn f(); } | pub trait T { fn f() {} fn g() {} } |
pub trait T { fn f(); } | pub trait T { fn f() -> u8; } | signature-changed
pub trait T { fn f<A: Copy>(); } | pub trait T { fn f<A>(); } | bounds-changed
pub trait T { type A; } | pub trait T { type A: Send; } | type-changed
pub trait T {} | pub trait T: Send {} | bounds-changed
pub trait T {} | pub trait T { fn f() {} } | trait-restricted
pub trait T {} | pub unsafe trait T {} | trait-restricted
#[derive(Clone)] pub struct A; | pub struct A; | impl-removed
pub struct A(u8); | pub struct A(std::sync::MutexGuard<'static, u8>); | impl-removed
pub struct A(std::panic::AssertUnwindSafe<u8>); | pub struct A(std::panic::AssertUnwindSafe<std::cell::Cell<u8>>); | impl-removed
pub trait T {} impl T for u8 {} | pub trait T {} | impl-removed
pub trait T {} impl T for u8 {} | pub trait T {} impl<A> T for A {} |
pub trait T {} impl<A> T for A {} | pub trait T {} impl<A: Copy> T for A {} | bounds-changed
pub trait T { type A; } impl T for u8 { type A = u8; } | pub trait T { type A; } impl T for u8 { type A = i8; } | type-changed
mod m { pub struct A { pub a: u8 } } pub fn f(_: m::A) {} | mod n { pub struct B { pub a: u8 } } pub fn f(_: n::B) {} |
mod m { pub struct A { pub a: u8 } } pub fn f(_: m::A) {} | mod m { pub struct A {} } pub fn f(_: m::A) {} | field-removed
";

fn run(program: &str, directory: &Path, arguments: &[&str]) {
    let mut command = Command::new(program);
    command.args(["--edition=2024", "--crate-type=lib", "-L."]);
    command.args(arguments).env("RUSTC_BOOTSTRAP", "1");
    let output = command.current_dir(directory).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}

/// The API of these crates, each of which can use the earlier ones. `None` if rustdoc writes another format.
fn api(sources: &[(&str, &str)]) -> Option<Api> {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (mut crates, mut externs) = (Vec::new(), Vec::new());
    for (name, source) in sources {
        let file = format!("{name}.rs");
        std::fs::write(directory.join(&file), source).unwrap();
        let mut arguments = vec![file.as_str()];
        arguments.extend(externs.iter().map(String::as_str));
        run(
            "rustc",
            directory,
            &[&arguments[..], &["--emit=metadata"]].concat(),
        );
        run("rustdoc", directory, &[&arguments[..], &FLAGS].concat());
        externs.push(format!("--extern={name}=lib{name}.rmeta"));
        let json = directory.join(format!("doc/{name}.json"));
        let version = format_version(&std::fs::read(&json).unwrap()).unwrap();
        if version != FORMAT_VERSION && std::env::var_os("CI").is_none() {
            println!("skipped: rustdoc writes format {version} instead of {FORMAT_VERSION}");
            return None;
        }
        crates.push(read_crate(&json).unwrap());
    }
    Some(Api::new(crates, Features::new()))
}

fn differences(old: &Api, new: &Api) -> Vec<String> {
    compare(old, new).iter().map(ToString::to_string).collect()
}

#[test]
fn each_change_is_classified() {
    let cases = CASES.trim().lines();
    let cases: Vec<Vec<&str>> = cases.map(|line| line.split('|').collect()).collect();
    let side = |column: usize| {
        let modules = cases.iter().enumerate();
        let modules =
            modules.map(|(n, case)| format!("pub mod case_{n}_ {{ {} }}\n", case[column]));
        api(&[("cases", &modules.collect::<String>())])
    };
    let (Some(old), Some(new)) = (side(0), side(1)) else {
        return;
    };
    assert_eq!(differences(&old, &old), [""; 0]);
    assert_eq!(differences(&new, &new), [""; 0]);
    let all = compare(&old, &new);
    let mut wrong = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let module = format!("case_{number}_");
        let found: Vec<_> = all
            .iter()
            .filter(|it| it.subject.contains(&module))
            .collect();
        let kinds: BTreeSet<_> = found.iter().map(|it| it.kind.to_string()).collect();
        if !kinds.iter().eq(case[2].split_whitespace()) {
            wrong.push(format!("{}\n  found {found:?}", case.join("|")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn re_exports_are_followed_across_crates() {
    let old = "#[macro_export] macro_rules! shout { () => {} }
        pub mod wire {
            #[derive(Clone)] pub struct Ask { pub id: u8 }
            impl Ask { pub fn id(&self) -> u8 { 0 } }
            pub enum Call { Members(Ask) }
        }
        pub mod net {
            pub struct Link;
            impl From<Link> for crate::wire::Ask { fn from(_: Link) -> Self { loop {} } }
            pub fn send(_: crate::wire::Call) {}
        }";
    let schema = "#[macro_export] macro_rules! shout { () => {} }
        mod private {
            #[derive(Clone)] pub struct Request { pub id: u8 }
            impl Request { pub fn id(&self) -> u8 { 0 } }
        }
        pub mod messages {
            pub use crate::private::{Request, Request as Ask};
            pub enum Call { Members(Request) }
        }";
    let net = "pub struct Link;
        impl From<Link> for schema::messages::Request { fn from(_: Link) -> Self { loop {} } }
        pub fn send(_: schema::messages::Call) {}";
    let facade = "pub use {net, schema::shout}; pub mod wire { pub use schema::messages::*; }";
    let split = |schema: &str| api(&[("schema", schema), ("net", net), ("facade", facade)]);
    let broken = schema
        .replace("pub id: u8", "pub id: u16")
        .replace("pub fn id", "fn id")
        .replace("#[derive(Clone)]", "")
        .replace("pub enum Call", "pub type Call = Inner; pub enum Inner");
    let (Some(old), Some(new), Some(broken)) =
        (api(&[("facade", old)]), split(schema), split(&broken))
    else {
        return;
    };
    assert_eq!(differences(&old, &new), [""; 0]);
    assert_eq!(
        differences(&old, &broken),
        [
            "became-alias: facade::wire::Call",
            "type-changed: facade::wire::Ask.id: `u8` became `u16`",
            "member-removed: facade::wire::Ask::id",
            "impl-removed: impl Clone for facade::wire::Ask",
        ]
    );
}

#[test]
fn a_removed_feature_is_found() {
    let api = |feature: &str| {
        let features = [("package".to_owned(), [feature.to_owned()].into())];
        Api::new(Vec::new(), features.into())
    };
    assert_eq!(differences(&api("a"), &api("a")), [""; 0]);
    assert_eq!(
        differences(&api("a"), &api("b")),
        ["feature-removed: package/a"]
    );
}

#[test]
fn only_the_re_exports_of_an_internal_package_are_compared() {
    let side = |field: &str| {
        let source = format!("pub struct Own(pub {field}); pub struct Shared {{ pub a: {field} }}");
        let mut api = api(&[("a_b", &source), ("facade", "pub use a_b::Shared;")])?;
        api.exclude("a-b");
        Some(api)
    };
    let (Some(old), Some(new)) = (side("u8"), side("u16")) else {
        return;
    };
    assert_eq!(
        differences(&old, &new),
        ["type-changed: facade::Shared.a: `u8` became `u16`"]
    );
}
