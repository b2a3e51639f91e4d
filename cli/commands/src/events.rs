//! `polyfs events`: the master's recent decisions and their causes.

use anyhow::bail;
use polyfs_cli_support::format::utc;
use polyfs_command_line::CommonOptions;
use polyfs_master::events::{Event, Topic};
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::escape::escaped;
use serde::Serialize;
use serde_json::json;

use crate::cluster::admin::{OTHER_ANSWER, ask};
use crate::terminal::outcome::print;

/// `polyfs events`.
pub(crate) fn run(options: &CommonOptions) -> anyhow::Result<()> {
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
#[derive(Clone, Serialize)]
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
