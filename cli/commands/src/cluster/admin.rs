//! Sends admin commands to the master.
//!
//! The master decides whether one is allowed. A refusal is printed as an error, with its reason.

use anyhow::{Context as _, bail};
use polyfs_cli_support::output;
use polyfs_command_line::CommonOptions;
use polyfs_master::operator::{Answer, Order, Request};
use polyfs_schema::messages::{AdminRefusal, RefusalReason};
use polyfs_schema::typed_reasons::CommandOutcome;
use serde_json::{Value, json};

use crate::cluster;
use crate::terminal::outcome::print;

pub(crate) const OTHER_ANSWER: &str = "unexpected response from the master";
pub(crate) const NO_MASTER: &str =
    "cannot reach the master; run `polyfs status` for the cause. It is safe to retry this command";

pub(crate) fn ask(options: &CommonOptions, request: &Request) -> anyhow::Result<Answer> {
    cluster::block_on(async {
        let access = cluster::reach(&options.cluster).await?;
        let answer = polyfs_access::status::operate(&access, request).await;
        answer.context(NO_MASTER)
    })
}

pub(crate) fn order(options: &CommonOptions, order: Order, done: &str) -> anyhow::Result<()> {
    let (json, warnings) = submit(options, order)?;
    print(options, &json, &format!("{done}{warnings}"))
}

/// Returns the result as JSON, and its warnings, each after a newline.
pub(crate) fn submit(options: &CommonOptions, order: Order) -> anyhow::Result<(Value, String)> {
    let is_forced = matches!(
        order,
        Order::Drain { force: true, .. } | Order::Remove { force: true, .. }
    );
    let label = if is_forced { "forced" } else { "warning" };
    let answer = ask(options, &Request::TypedOrder(order))?;
    match CommandOutcome::from_answer(&answer).context(OTHER_ANSWER)? {
        CommandOutcome::Done(warnings) => {
            let losses: Vec<_> = warnings.iter().map(RefusalReason::released_text).collect();
            let text = warnings.iter().map(|it| format!("\n{label}: {it}"));
            let json = json!({ "done": true, "losses": losses, "codes": codes(&warnings) });
            Ok((json, text.collect()))
        }
        CommandOutcome::Refused(refusal) => refuse(options, &refusal),
    }
}

pub(crate) fn refuse<T>(options: &CommonOptions, refusal: &AdminRefusal) -> anyhow::Result<T> {
    if options.json {
        let (why, codes) = (refusal.released_text(), codes(&refusal.0));
        let json = json!({ "done": false, "why": why, "code": codes.first(), "codes": codes });
        output::print(&format!("{json:#}"))?;
    }
    bail!("refused: {refusal}")
}

fn codes(reasons: &[RefusalReason]) -> Vec<&'static str> {
    reasons.iter().map(RefusalReason::code).collect()
}
