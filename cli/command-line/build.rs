//! Records the commit for `polyfs --version`.

use std::path::Path;
use std::process::Command;

fn rev_parse(arguments: [&str; 2]) -> Option<String> {
    let output = Command::new("git")
        .arg("rev-parse")
        .args(arguments)
        .output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn main() {
    let commit = rev_parse(["--short=12", "HEAD"]);
    let commit = commit.as_deref().unwrap_or("unknown commit");
    println!("cargo::rustc-env=POLYFS_COMMIT={commit}");
    println!("cargo::rerun-if-changed=build.rs");
    // A path that does not exist would rerun this script in every build.
    let find = |name| rev_parse(["--git-path", name]).filter(|it| Path::new(it).exists());
    let history = find("logs/HEAD").or_else(|| find("refs"));
    for path in find("HEAD").into_iter().chain(history) {
        println!("cargo::rerun-if-changed={path}");
    }
}
