//! A ledger in an SQLite database (rollback journal): money moves between accounts, none is made or lost, and every
//! transaction that was acknowledged is there at the end.

use std::path::Path;
use std::time::Duration;

use polyfs_processes::{self as processes, Echo};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload};
use crate::client::Client;
use crate::log::Noted;

/// See the module.
pub(super) const LEDGER: Workload = Workload {
    name: "ledger",
    about: "transfers in an SQLite database, by a process of its own each",
    prepare: |client| {
        let made = sqlite(
            client,
            &format!(
                "CREATE TABLE account(id INTEGER PRIMARY KEY, money INTEGER);
             CREATE TABLE entry(id TEXT PRIMARY KEY);
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i<{ACCOUNTS})
             INSERT INTO account SELECT i, {MONEY} FROM n;"
            ),
        );
        assert!(
            made.is_some(),
            "sqlite3 makes a database on a whole cluster"
        );
    },
    work: |_| Box::new(Ledger),
    order: Order::Whole,
    finish,
};

const ACCOUNTS: u32 = 10;
const MONEY: u32 = 1000;
const LIMIT: Duration = Duration::from_secs(60);

struct Ledger;

/// What the program prints; `None` when it says that it failed.
fn sqlite(client: &Client, statements: &str) -> Option<String> {
    let database = client.path.join("ledger.db");
    run(&database, statements).ok().flatten()
}

fn run(database: &Path, statements: &str) -> anyhow::Result<Option<String>> {
    let mut command = processes::command("sqlite3");
    command
        .args(["-bail", "-cmd", ".timeout 20000"])
        .arg(database)
        .arg(statements);
    let finished = processes::run(&mut command, LIMIT, Echo::Hide)?;
    Ok(finished.success().then_some(finished.text))
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    let mut wrong = Vec::new();
    if noted.promises.is_empty() {
        wrong.push("no transaction was acknowledged".to_owned());
    }
    let mut expect = |question: &str, answer: &str| {
        let found = sqlite(client, question).unwrap_or_else(|| "nothing: sqlite3 failed".into());
        if found.trim() != answer {
            wrong.push(format!("{question} says {}, not {answer}", found.trim()));
        }
    };
    expect("PRAGMA integrity_check;", "ok");
    expect(
        "SELECT sum(money) FROM account;",
        &(ACCOUNTS * MONEY).to_string(),
    );
    let there = sqlite(client, "SELECT id FROM entry;").unwrap_or_default();
    let there: std::collections::BTreeSet<&str> = there.lines().collect();
    let missing = noted
        .promises
        .iter()
        .map(|(_, id)| id)
        .filter(|id| !there.contains(id.as_str()));
    wrong.extend(missing.map(|id| format!("transaction {id} was acknowledged and is not there")));
    wrong
}

impl Work for Ledger {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let mut account = || random.random_range(1..=ACCOUNTS);
        let (from, to, id) = (account(), account(), client.unique());
        let done = sqlite(
            client,
            &format!(
                "BEGIN IMMEDIATE;
             UPDATE account SET money = money - 1 WHERE id = {from};
             UPDATE account SET money = money + 1 WHERE id = {to};
             INSERT INTO entry VALUES('{id}');
             COMMIT;"
            ),
        );
        if done.is_some() {
            client.promise(id.to_string());
        }
    }
}
