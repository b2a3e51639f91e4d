//! A ledger in an SQLite database (rollback journal): money moves between accounts, none is made or lost, and every
//! transaction that was acknowledged is there at the end.

use std::time::{Duration, Instant};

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
        made.expect("sqlite3 makes a database on a whole cluster");
    },
    work: |_| Box::new(Ledger),
    order: Order::Whole,
    finish,
};

const ACCOUNTS: u32 = 10;
const MONEY: u32 = 1000;
const LIMIT: Duration = Duration::from_secs(60);
/// How SQLITE_BUSY is told.
const BUSY: &str = "database is locked";

struct Ledger;

/// What the program prints, or why it failed.
fn sqlite(client: &Client, statements: &str) -> Result<String, String> {
    let mut command = processes::command("sqlite3");
    command
        .args(["-bail", "-cmd", ".timeout 20000"])
        .arg(client.path.join("ledger.db"))
        .arg(statements);
    match processes::run(&mut command, LIMIT, Echo::Hide) {
        Ok(finished) if finished.success() => Ok(finished.text),
        Ok(finished) => Err(finished.text),
        Err(error) => Err(format!("{error:#}")),
    }
}

/// Nothing fails but on a killed mount. SQLite's waiting for its turn is not fair: one may give up while others go on.
fn failures(noted: &Noted) -> impl Iterator<Item = String> {
    let all = noted.failures.iter();
    all.filter(|(mount, during, words)| !words.contains(BUSY) && !noted.met_kill(*mount, during))
        .map(|(mount, _, words)| format!("sqlite3 failed on mount {}: {}", mount.0, words.trim()))
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    let mut wrong: Vec<String> = failures(noted).collect();
    if noted.promises.is_empty() {
        wrong.push("no transaction was acknowledged".to_owned());
    }
    let mut expect = |question: &str, answer: &str| {
        let found =
            sqlite(client, question).unwrap_or_else(|words| format!("that it failed: {words}"));
        if found.trim() != answer {
            wrong.push(format!("{question} says {}, not {answer}", found.trim()));
        }
    };
    // No lock has outlived its mount.
    expect("BEGIN EXCLUSIVE; COMMIT;", "");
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
        let began = Instant::now();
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
        match done {
            Ok(_) => client.promise(id.to_string()),
            Err(words) => client.failure(began.elapsed(), words),
        }
    }
}
