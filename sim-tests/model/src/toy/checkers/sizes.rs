//! A directory's size is the number of its entries, however many regions hold them (P4). This is checked wherever a
//! stat and a listing have no name change between them.

use polyfs_schema::attr::FileKind;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Reply};

use super::World;
use crate::history::Event;

/// The first and last step of an interval.
type Span = (u64, u64);

pub(super) fn check(world: &World) -> Vec<String> {
    let history = crate::deferred::with_uncertain_tails(&world.history);
    let events = history.events();
    let listings: Vec<_> = events.iter().filter_map(listed).collect();
    let mut found = Vec::new();
    for (dir, size, shown) in events.iter().filter_map(shown) {
        let differs = |(of, names, _): &&(Ino, u64, Span)| *of == dir && *names != size;
        let changes: Vec<Span> = events
            .iter()
            .filter_map(|event| changes(event, dir))
            .collect();
        for (_, names, listed) in listings.iter().filter(differs) {
            let (from, to) = (shown.0.min(listed.0), shown.1.max(listed.1));
            if !changes
                .iter()
                .any(|change| change.0 < to && from < change.1)
            {
                found.push(format!(
                    "{dir:?} has size {size} at {shown:?}, and {names} names at {listed:?}"
                ));
            }
        }
    }
    found
}

fn shown(event: &Event) -> Option<(Ino, u64, Span)> {
    let Some((at, Ok(Reply::Attr(attr)))) = &event.ended else {
        return None;
    };
    (attr.kind == FileKind::Directory).then_some((attr.ino, attr.size, (event.invoked, *at)))
}

fn listed(event: &Event) -> Option<(Ino, u64, Span)> {
    let (
        Call::ReadDir {
            ino, cookie, limit, ..
        },
        Some((at, Ok(Reply::Entries(entries)))),
    ) = (&event.call, &event.ended)
    else {
        return None;
    };
    let names = entries
        .iter()
        .filter(|entry| entry.cookie > Cookie::DOT_DOT);
    let is_all = *cookie == Cookie::START && entries.len() < *limit as usize;
    is_all.then(|| (*ino, names.count() as u64, (event.invoked, *at)))
}

/// When a call may have changed a name in the directory.
fn changes(event: &Event, of: Ino) -> Option<Span> {
    let concerns = match &event.call {
        Call::Make { dir, .. }
        | Call::Create { dir, .. }
        | Call::Unlink { dir, .. }
        | Call::RemoveDir { dir, .. }
        | Call::Link { to_dir: dir, .. } => *dir == of,
        Call::Rename { dir, to_dir, .. } => *dir == of || *to_dir == of,
        _ => false,
    };
    let end = event.ended.as_ref().map_or(u64::MAX, |(at, _)| *at);
    concerns.then_some((event.invoked, end))
}
