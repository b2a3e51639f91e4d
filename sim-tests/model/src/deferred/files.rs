//! File content after a loss. The search for an order treats it as unknown, but fsync and rename promise more.

use std::collections::BTreeSet;

use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

use super::tail::creates_for_sure;
use super::{end, reply, returned};
use crate::content::Content;
use crate::history::{Event, History, Kind};
use crate::reference::subject;

/// Finds files that were written once, then synced or renamed, and later seen with other content.
#[must_use]
pub fn incomplete_files(history: &History) -> Vec<String> {
    let events = history.events();
    let created = events.iter().filter(|event| creates_for_sure(&event.call));
    created
        .filter_map(|create| incomplete(create, events))
        .collect()
}

fn incomplete(create: &Event, events: &[Event]) -> Option<String> {
    let (Call::Create { dir, name, .. }, Some(ino)) = (&create.call, returned(create)) else {
        return None;
    };
    let concerns =
        |event: &&Event| subject(&event.call) == Some(ino) || returned(event) == Some(ino);
    let calls: Vec<&Event> = events
        .iter()
        .filter(concerns)
        .filter(|event| event.kind != Kind::Lost)
        .collect();
    let closed = calls
        .iter()
        .find(|event| matches!(event.call, Call::Flush { .. }))?;
    let (mut content, mut written) = (Content::default(), 0);
    for event in &calls {
        let is_writer = event.client == create.client && event.invoked <= closed.invoked;
        match &event.call {
            _ if (is_writer && reply(event).is_none()) || emptied(event).is_some() => return None,
            Call::Write {
                offset: Some(offset),
                data,
                ..
            } if is_writer && event.invoked > written => {
                content.write(*offset, data);
                written = end(event);
            }
            Call::Write { .. } | Call::Allocate { .. } | Call::SetAttr { size: Some(_), .. } => {
                return None;
            }
            Call::Open { flags, .. } if flags.write => return None,
            _ => {}
        }
    }
    // After a failed rename the loss counts as reported, so only the first attempt makes a promise.
    let target = events.iter().find_map(|event| match &event.call {
        Call::Rename {
            dir: from_dir,
            name: from,
            to_dir,
            to_name,
            ..
        } if (from_dir, from) == (dir, name) => Some(
            (event.client == create.client
                && event.invoked > written
                && promises_content(event, ino, (to_dir, to_name), events))
            .then_some((to_dir, to_name)),
        ),
        _ => None,
    });
    let is_renamed = |event: &Event| matches!(&event.call, Call::Lookup { dir, name } if target.flatten() == Some((dir, name)));
    let is_fsync = |event: &Event| {
        matches!(event.call, Call::Sync { .. })
            && event.client == create.client
            && event.invoked > written
    };
    // The writer also sees a rename that is still deferred.
    let proofs = calls
        .iter()
        .filter(|event| (is_renamed(event) && event.client != create.client) || is_fsync(event));
    let complete = proofs
        .filter(|event| reply(event).is_some())
        .map(|event| end(event))
        .min()
        .unwrap_or(u64::MAX);
    let mut later = calls
        .iter()
        .filter(|event| is_renamed(event) || event.invoked > complete);
    let wrong = later.find(|event| match (&event.call, reply(event)) {
        (Call::Lookup { .. } | Call::GetAttr { .. }, Some(Reply::Attr(attr))) => {
            event.kind == Kind::Call && attr.size != content.len()
        }
        (Call::Read { offset, size, .. }, Some(Reply::Data(data))) => {
            *data != content.read(*offset, u64::from(*size))
        }
        _ => false,
    })?;
    Some(format!(
        "a synced or renamed file is incomplete: mount {} did not find the {} bytes of {ino:?} at step {}",
        wrong.client.0,
        content.len(),
        wrong.invoked
    ))
}

/// Once a file's writes are lost, a rename may still move it, but must not replace another file with it.
fn promises_content(rename: &Event, ino: Ino, target: (&Ino, &Name), events: &[Event]) -> bool {
    let until = rename.ended.as_ref().map_or(rename.invoked, |(at, _)| *at);
    let losses = events
        .iter()
        .filter(|event| event.kind == Kind::Lost && subject(&event.call) == Some(ino));
    losses.map(end).rfind(|at| *at < until).is_none_or(|lost| {
        events.iter().any(|event| {
            matches!(&event.call, Call::Lookup { dir, name } if (dir, name) == target)
                && event.invoked > lost
                && end(event) < rename.invoked
                && reply(event).is_some()
        })
    })
}

/// Moves each loss of writes to its earliest moment, which allows no less unless the file is emptied later.
/// Otherwise each file of a crashed mount would double the work of rejecting a wrong tail.
pub(super) fn pin_lost_writes(history: &History) -> History {
    let emptied: BTreeSet<Ino> = history.events().iter().filter_map(emptied).collect();
    let mut events = history.events().to_vec();
    for event in events.iter_mut().filter(|event| event.kind == Kind::Lost) {
        if subject(&event.call).is_some_and(|ino| !emptied.contains(&ino)) {
            event.ended = Some((event.invoked + 1, Ok(Reply::Done)));
        }
    }
    history.with(events)
}

fn emptied(event: &Event) -> Option<Ino> {
    match event.call {
        Call::SetAttr {
            ino, size: Some(0), ..
        } => Some(ino),
        Call::Open { ino, flags } if flags.truncate => Some(ino),
        Call::Create { flags, .. } if flags.truncate => returned(event),
        _ => None,
    }
}
