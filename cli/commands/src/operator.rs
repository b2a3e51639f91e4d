//! `polyfs node drain|undrain|remove|mark-dead`, `polyfs settings` and `polyfs events`.
//!
//! The master decides whether an admin command is allowed. A refusal is printed as an error, with its reason.

use anyhow::{Context as _, bail};
use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::format::table;
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::{
    CommonOptions, Drain, Forcible, NodeCommand, NodeTarget, SettingsCommand,
};
use polyfs_master::events::{Event, Topic};
use polyfs_master::operator::{Answer, Order, Request};
use polyfs_master::settings::{self, SettingLine};
use polyfs_schema::escape::escaped;
use polyfs_schema::messages::{AdminRefusal, RefusalReason, SettingHelp};
use polyfs_schema::typed_reasons::CommandOutcome;
use serde::Serialize;
use serde_json::{Value, json};

use crate::outcome::print;
use crate::prompt::{Confirmation, confirm};
use crate::{cluster, drain, node_names, setting_change, stop_check};

const OTHER_ANSWER: &str = "unexpected response from the master";

/// An order about a node.
pub(crate) fn node(command: &NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Drain(Drain { of, force, wait }) => {
            let (node, force) = (node_names::one(of)?, *force);
            if *wait {
                let (json, warnings) = submit(&of.common, Order::Drain { node, force })?;
                if !warnings.is_empty() {
                    output::notice(warnings.trim_start());
                }
                let text = match cluster::block_on(drain::wait(&of.common, node))? {
                    None => format!("{node} is drained; it can be stopped or removed"),
                    Some(reason) => format!("{node} is drained, but must not stop yet: {reason}"),
                };
                return print(&of.common, &json, &escaped(&text).to_string());
            }
            let done = format!(
                "{node} is being drained; when polyfs status shows no replicas or shards on it, it can be stopped or removed"
            );
            order(&of.common, Order::Drain { node, force }, &done)
        }
        NodeCommand::Release(options) => {
            crate::rollback::release(options, node_names::one(&options.of)?)
        }
        NodeCommand::AcceptLogLoss { data } => crate::rollback::accept_log_loss(data),
        NodeCommand::OkToStop(options) => cluster::block_on(stop_check::ok_to_stop(options)),
        NodeCommand::MarkDead(target) => mark_dead(target),
        NodeCommand::Undrain(of) => {
            let node = node_names::one(of)?;
            let done = format!("{node} accepts replicas again");
            order(&of.common, Order::Undrain { node }, &done)
        }
        NodeCommand::Remove(Forcible { of, force }) => {
            let (node, force) = (node_names::one(of)?, *force);
            if !force
                && let Some(reason) =
                    cluster::block_on(stop_check::check_removal(&of.common.cluster, node))?
            {
                return refuse(
                    &of.common,
                    &AdminRefusal(vec![reason, RefusalReason::ForceRequired]),
                );
            }
            let done = format!("{node} is removed; if it is still running, it will exit");
            order(&of.common, Order::Remove { node, force }, &done)
        }
    }
}

/// `polyfs node mark-dead`.
fn mark_dead(target: &NodeTarget) -> anyhow::Result<()> {
    let node = node_names::one(target)?;
    let (options, cluster) = (&target.common, &target.common.cluster);
    let known = cluster::block_on(async { Ok(look(&cluster::reach(cluster).await?).await) })?;
    if matches!(known, ClusterView::Headless(_)) {
        return refuse(options, &RefusalReason::StateUnknown.into());
    }
    let done = format!("{node} is marked dead; its data is rebuilt if other nodes can take it");
    order(options, Order::MarkDead { node }, &done)
}

/// `polyfs settings`. What is wrong with a name or a value is said before anybody is asked.
pub(crate) fn settings(command: &SettingsCommand) -> anyhow::Result<()> {
    match command {
        SettingsCommand::Get { name, common } => show_settings(name.as_deref(), common),
        SettingsCommand::Set {
            name,
            value,
            yes,
            common,
        } => {
            let value = setting_change::normalize(name, value).map_err(usage)?;
            if setting_change::can_be_risky(name) {
                confirm_change(common, name, &value, *yes)?;
            }
            let (done, name) = (format!("{name} is {value}"), name.clone());
            order(common, Order::Set { name, value }, &done)
        }
    }
}

/// Warns of a risky change, and fails if a user at a terminal declines it.
fn confirm_change(
    options: &CommonOptions,
    name: &str,
    value: &str,
    yes: bool,
) -> anyhow::Result<()> {
    let Answer::Settings(current) = ask(options, &Request::Settings)? else {
        bail!(OTHER_ANSWER);
    };
    if let Some(risk) = setting_change::risk(&current, name, value) {
        output::notice(&format!("warning: {risk}"));
        if !yes && confirm(&format!("Set {name} to {value}?"))? == Confirmation::No {
            bail!("cancelled; {name} is unchanged");
        }
    }
    Ok(())
}

/// `polyfs events`.
pub(crate) fn events(options: &CommonOptions) -> anyhow::Result<()> {
    let Answer::Events(events) = ask(options, &Request::Events)? else {
        bail!(OTHER_ANSWER);
    };
    let text = match events.is_empty() {
        true => "no events yet".to_owned(),
        false => events.iter().map(event_text).collect::<Vec<_>>().join("\n"),
    };
    let rows = Vec::from_iter(events.iter().map(EventRow::new));
    print(options, &json!(rows), &text)
}

fn ask(options: &CommonOptions, request: &Request) -> anyhow::Result<Answer> {
    cluster::block_on(async {
        let access = cluster::reach(&options.cluster).await?;
        let answer = polyfs_access::status::operate(&access, request).await;
        answer.context(
            "cannot reach the master; run `polyfs status` for the cause. It is safe to retry this command",
        )
    })
}

fn order(options: &CommonOptions, order: Order, done: &str) -> anyhow::Result<()> {
    let (json, warnings) = submit(options, order)?;
    print(options, &json, &format!("{done}{warnings}"))
}

/// Returns the result as JSON, and its warnings, each after a newline.
fn submit(options: &CommonOptions, order: Order) -> anyhow::Result<(Value, String)> {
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

fn refuse<T>(options: &CommonOptions, refusal: &AdminRefusal) -> anyhow::Result<T> {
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

fn show_settings(name: Option<&str>, options: &CommonOptions) -> anyhow::Result<()> {
    name.map_or(Ok(()), settings::check_name).map_err(usage)?;
    let Answer::Settings(mut lines) = ask(options, &Request::Settings)? else {
        bail!(OTHER_ANSWER);
    };
    lines.retain(|line| name.is_none_or(|name| line.name == name));
    let mut table = table(&["name", "value", "default", "meaning"]);
    for line in &lines {
        table.add_row([
            &line.name,
            &line.value,
            &line.default,
            &SettingHelp::decode(&line.help).to_string(),
        ]);
    }
    let text = match &lines[..] {
        [only] => only.value.clone(),
        _ => table.to_string(),
    };
    let field = |line: &SettingLine| {
        let about = json!({ "value": line.value, "default": line.default, "help": line.help });
        (line.name.clone(), about)
    };
    print(options, &lines.iter().map(field).collect(), &text)
}

const fn topic(topic: Topic) -> &'static str {
    match topic {
        Topic::Node => "node",
        Topic::Operator => "operator",
        Topic::Split => "split",
        Topic::Move => "move",
        Topic::Repair => "repair",
        Topic::Leader => "leader",
    }
}

/// An element of `polyfs events --json`.
#[derive(Serialize)]
pub(crate) struct EventRow {
    time: String,
    topic: &'static str,
    what: String,
    code: &'static str,
    why: String,
    why_code: &'static str,
    more: u32,
}

impl EventRow {
    /// With the texts that the master stored.
    fn new(event: &Event) -> Self {
        Self {
            time: utc(event.at),
            topic: topic(event.topic),
            what: event.what.clone(),
            code: event.action().code(),
            why: event.why.clone(),
            why_code: event.cause().code(),
            more: event.more,
        }
    }

    /// With the texts of the human-readable output.
    pub(crate) fn reworded(event: &Event) -> Self {
        Self {
            what: event.action().to_string(),
            why: event.cause().to_string(),
            ..Self::new(event)
        }
    }
}

fn event_text(event: &Event) -> String {
    let more = match event.more {
        0 => String::new(),
        more => format!(" (and {more} more like it)"),
    };
    let (time, topic) = (utc(event.at), topic(event.topic));
    format!(
        "{time}  {topic:<8}  {}{more}: {}",
        escaped(&event.action().to_string()),
        escaped(&event.cause().to_string())
    )
}

#[cfg(test)]
mod tests {
    use polyfs_schema::time::Timestamp;

    use super::*;

    #[test]
    fn an_event_is_one_line_with_its_time_in_utc() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        assert_eq!(utc(at(-1)), "1969-12-31T23:59:59Z");
        assert_eq!(utc(at(951_782_400)), "2000-02-29T00:00:00Z");
        assert_eq!(utc(at(i64::MAX)), "@9223372036854775807");
        let event = Event {
            at: at(1_700_000_000),
            topic: Topic::Split,
            what: "g3 is split in 2".into(),
            why: "so".into(),
            more: 4,
        };
        assert_eq!(
            event_text(&event),
            "2023-11-14T22:13:20Z  split     g3 is split in 2 (and 4 more like it): so"
        );
    }

    #[test]
    fn a_stored_event_keeps_its_text_in_json_and_is_reworded_for_people() {
        let event = Event {
            at: Timestamp::default(),
            topic: Topic::Node,
            what: "n2 is given up for dead".into(),
            why: "it was not heard for 10m".into(),
            more: 0,
        };
        assert!(event_text(&event).ends_with("n2 is marked dead: no heartbeat for 10m"));
        let json = json!(EventRow::new(&event));
        assert_eq!([&json["what"], &json["why"]], [&event.what, &event.why]);
        assert_eq!(
            [&json["code"], &json["why_code"]],
            ["node_dead", "no_heartbeat"]
        );
    }
}
