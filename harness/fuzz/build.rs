//! The command line that is read here says which commit it is from.

fn main() {
    println!("cargo::rustc-env=POLYFS_COMMIT=none");
    println!("cargo::rerun-if-changed=build.rs");
}
