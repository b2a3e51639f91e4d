//! Planted bugs: a rule is broken on purpose, and the test that guards it must notice.
//!
//! Owns the table `xtask/planted.toml` and what is told of it. How a bug is looked for is [`hunt`]'s business.

mod build;
mod hunt;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use self::build::Broken;
use self::hunt::{Found, Hunt, PassedControls};
use crate::test_binaries::LIB;
use crate::workspace::Workspace;

const FILE: &str = "xtask/planted.toml";

/// `cargo xtask planted`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only the bugs whose name contains this
    name: Option<String>,
    /// Only list them
    #[arg(long)]
    list: bool,
    /// Draw what the bug does in the smallest run that shows it, as `cargo xtask sim --explain`
    #[arg(long, value_name = "FILE", requires = "name")]
    explain: Option<PathBuf>,
    /// Look for each in so many ranges of seeds, one after the other, and tell the median [default: 1]
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true, conflicts_with = "explain",
        value_parser = clap::value_parser!(u64).range(1..))]
    ranges: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    #[serde(default)]
    planted: Vec<Planted>,
}

impl Table {
    fn load(workspace: &Workspace) -> Result<Self> {
        let text = std::fs::read_to_string(workspace.root.join(FILE)).context(FILE)?;
        toml::from_str(&text).context(FILE)
    }
}

/// One planted bug and the test that must find it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Planted {
    /// As in `planted!("NAME")`.
    name: String,
    /// The rule it breaks.
    rule: String,
    /// The package whose test finds it.
    package: String,
    /// The package's test binary; its library's when it is not said.
    target: Option<String>,
    /// Which tests of the package: a filter as `cargo test` takes it.
    test: String,
    /// The seeds that a randomised test is given, as A..B, B not included.
    seeds: Option<String>,
    /// What the failure must say, so that it is no other.
    says: Option<String>,
    /// What else the test is given.
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// It must be found within this, the build not counted.
    budget_seconds: u64,
}

impl Planted {
    fn target(&self) -> &str {
        self.target.as_deref().unwrap_or(LIB)
    }
}

/// What is told of a bug that was found.
struct Row<'a> {
    planted: &'a Planted,
    /// The first time.
    found: Found,
    /// Of a randomised test: how many seeds it took in the median of the ranges, if it was found in more than half of them.
    median: Option<u64>,
}

/// The names of all bugs.
pub(crate) fn names(workspace: &Workspace) -> Result<Vec<String>> {
    let bugs = Table::load(workspace)?.planted.into_iter();
    let (mut names, mut seen) = (Vec::from_iter(bugs.map(|bug| bug.name)), BTreeSet::new());
    names.retain(|name| seen.insert(name.clone()));
    Ok(names)
}

/// All bugs, and the build that has them.
pub(crate) struct Bugs<'a> {
    workspace: &'a Workspace,
    table: Table,
    broken: Broken,
    controls: PassedControls,
}

impl<'a> Bugs<'a> {
    pub(crate) fn build(workspace: &'a Workspace) -> Result<Self> {
        let table = Table::load(workspace)?;
        let broken = Broken::build(workspace, &Vec::from_iter(&table.planted))?;
        Ok(Self {
            workspace,
            table,
            broken,
            controls: PassedControls::default(),
        })
    }

    /// Fails unless each of the bug's tests fails with it, and passes without it.
    pub(crate) fn find(&self, name: &str) -> Result<()> {
        let entries = Vec::from_iter(self.table.planted.iter().filter(|bug| bug.name == name));
        ensure!(!entries.is_empty(), "{FILE} has no bug `{name}`");
        for planted in entries {
            let hunt = Hunt {
                workspace: self.workspace,
                planted,
                broken: &self.broken,
                controls: &self.controls,
            };
            let row = look_for(&hunt, 1);
            let row = row.with_context(|| format!("not found by {}", planted.test))?;
            println!("{}", row.line());
        }
        Ok(())
    }
}

/// Plants each bug and reports whether it was found.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let table = Table::load(&workspace)?;
    let pattern = arguments.name.as_deref().unwrap_or_default();
    let chosen = table.planted.iter();
    let chosen = chosen.filter(|planted| planted.name.contains(pattern));
    let chosen: Vec<&Planted> = chosen.collect();
    ensure!(
        !chosen.is_empty() || pattern.is_empty(),
        "{FILE} has no bug named like `{pattern}`"
    );
    if arguments.list {
        for planted in &chosen {
            println!("{:<30} {}", planted.name, planted.rule);
        }
        return Ok(());
    }
    let broken = Broken::build(&workspace, &chosen)?;
    let controls = PassedControls::default();
    let hunt = |planted| Hunt {
        workspace: &workspace,
        planted,
        broken: &broken,
        controls: &controls,
    };
    if let Some(picture) = &arguments.explain {
        return draw(chosen.iter().copied().map(hunt), picture);
    }
    println!(
        "{:<30} {:<9} {:<26} {:>7}  rule",
        "bug", "", "seeds", "seconds"
    );
    let mut missed = Vec::new();
    for planted in &chosen {
        match look_for(&hunt(planted), arguments.ranges) {
            Ok(row) => println!("{}", row.line()),
            Err(error) => {
                println!("{:<30} NOT FOUND: {error:#}", planted.name);
                missed.push(planted.name.as_str());
            }
        }
    }
    if !missed.is_empty() {
        bail!("not found: {}", missed.join(", "));
    }
    println!("{} planted bugs", chosen.len());
    Ok(())
}

fn draw<'a>(mut hunts: impl Iterator<Item = Hunt<'a>>, picture: &Path) -> Result<()> {
    let hunt = hunts.find(|Hunt { planted, .. }| {
        planted.package == "polyfs-model" || planted.test.starts_with("clusters::")
    });
    let hunt = hunt.context("only seeds of machines and of clusters are drawn")?;
    let (planted, found) = (hunt.planted, hunt.draw(&std::path::absolute(picture)?)?);
    let median = None;
    let row = Row {
        planted,
        found,
        median,
    };
    println!("{}", row.line());
    Ok(())
}

/// It must be found in the first range; the others tell how much luck that took.
fn look_for<'a>(hunt: &Hunt<'a>, ranges: u64) -> Result<Row<'a>> {
    let (planted, found) = (hunt.planted, hunt.find_after(0)?);
    hunt.control(&found)?;
    let mut tried = Vec::new();
    if let Some((_, first)) = found.seed {
        tried.push(first);
        let others = (1..ranges).filter_map(|range| hunt.find_after(range).ok());
        tried.extend(others.filter_map(|found| found.seed.map(|(_, tried)| tried)));
    }
    tried.sort_unstable();
    let middle = usize::try_from(ranges / 2)?;
    let median = tried.get(middle).copied();
    Ok(Row {
        planted,
        found,
        median,
    })
}

impl Row<'_> {
    fn line(&self) -> String {
        let seeds = match (self.found.seed, self.median) {
            (None, _) => "-".to_owned(),
            (Some((first, tried)), Some(median)) => {
                format!("{tried} (to {first}), median {median}")
            }
            (Some((first, tried)), None) => format!("{tried} (to {first}), once"),
        };
        let seconds = self.found.took.as_secs_f64();
        let Planted { name, rule, .. } = self.planted;
        format!(
            "{name:<30} {:<9} {seeds:<26} {seconds:>7.1}  {rule}",
            "found"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    /// A switch without a row is never looked for.
    #[test]
    fn the_table_has_the_bugs_of_the_sources() {
        let workspace = Workspace::load().unwrap();
        let table = Table::load(&workspace).unwrap();
        let rows: BTreeSet<&str> = table
            .planted
            .iter()
            .map(|planted| planted.name.as_str())
            .collect();
        let found = workspace
            .git(&[
                "grep",
                "-ho",
                "planted!(\"[a-z_0-9]*\")",
                "--",
                "client",
                "core",
                "store",
                "node",
                "sync",
            ])
            .unwrap();
        let switches = found
            .lines()
            .filter_map(|line| line.split('"').nth(1))
            .collect();
        let odd: Vec<_> = rows.symmetric_difference(&switches).collect();
        assert!(odd.is_empty(), "{odd:?}");
    }

    #[test]
    fn a_bug_that_is_rarely_found_says_so() {
        let text = "name = \"one\"\nrule = \"P1: one\"\npackage = \"polyfs-core\"\ntest = \"seeds\"\nbudget_seconds = 1";
        let planted: Planted = toml::from_str(text).unwrap();
        let row = |median| Row {
            planted: &planted,
            found: Found {
                took: Duration::from_secs(2),
                seed: Some((307, 8)),
                failed_seeds: Some(307..308),
            },
            median,
        };
        assert!(row(Some(5)).line().contains("8 (to 307), median 5"));
        assert!(row(None).line().contains("8 (to 307), once"));
    }
}
