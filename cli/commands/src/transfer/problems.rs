//! Reports what a restore or an export could not copy.

use polyfs_cli_support::output;
use polyfs_schema::escape::escaped;
use polyfs_transfer::{EntryPath, Loss, Problem, Problems};
use serde_json::{Value, json};

use crate::terminal::outcome::Failure;

/// A collector that prints each problem at once.
pub(crate) fn collector() -> Problems {
    Problems::new(|problem| match problem.loss {
        Loss::Unsettable => output::notice(&format!("warning: {problem}")),
        _ => output::notice(&format!("error: {problem}")),
    })
}

pub(crate) fn warn_of_socket(path: &EntryPath) {
    let path = path.to_string();
    output::notice(&format!(
        "warning: skipped the socket {}, which tar cannot store",
        escaped(&path)
    ));
}

/// A path from the volume's root, for JSON.
pub(crate) fn path_text(path: &EntryPath) -> String {
    format!("/{}", String::from_utf8_lossy(path.as_bytes()))
}

fn to_json(problem: &Problem) -> Value {
    let (lost, rest) = match &problem.loss {
        Loss::Entry => ("entry", None),
        Loss::Data(rest) => ("data", Some(path_text(rest))),
        Loss::Names => ("names", None),
        _ => ("attributes", None),
    };
    json!({ "path": path_text(&problem.path), "lost": lost, "kept_as": rest, "why": problem.cause })
}

/// Fails if a finished copy had problems. The text reads "everything else was DONE".
pub(crate) fn conclude(problems: &Problems, done: &str) -> anyhow::Result<()> {
    if let count @ 2.. = problems.warnings() {
        output::notice(&format!(
            "warning: {count} entries lack an owner or attributes that need root, or that Linux does not support"
        ));
    }
    let (count, list) = (problems.count(), problems.list());
    let subject = match count {
        0 => return Ok(()),
        1 => "1 entry is".into(),
        _ => format!("{count} entries are"),
    };
    let failure = Failure {
        code: if problems.has_damage() {
            "damaged"
        } else {
            "refused"
        },
        message: format!("{subject} missing or incomplete; everything else was {done}"),
        details: vec![
            ("problem_count", count.into()),
            ("problems", list.iter().map(to_json).collect()),
        ],
    };
    Err(failure.into())
}
