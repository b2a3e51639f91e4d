//! A listing shows what is there all the while, nothing that was not there at any time of it, and nothing twice
//! (readdir(3): whether it shows what comes or goes meanwhile is left open).

use std::collections::BTreeMap;

use polyfs_model::history::{Event, History};
use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, DirEntry, Reply};

/// When a name came and went, in the history's steps: each comes and goes once.
#[derive(Default)]
struct Life {
    /// Its creation began.
    begun: u64,
    /// It is surely there from here on.
    there: Option<u64>,
    /// It may be gone from here on.
    leaving: Option<u64>,
    /// It is surely gone from here on.
    gone: Option<u64>,
}

type Lives<'a> = BTreeMap<(Ino, &'a Name), Life>;

/// What listings of directories show wrongly, of names that are made once and removed at most once.
pub(crate) fn wrong(history: &History) -> Vec<String> {
    let lives = lives(history);
    let mut wrong = Vec::new();
    for event in history.events() {
        if let (Call::ReadDir { ino, .. }, Some((ended, Ok(Reply::Entries(entries))))) =
            (&event.call, &event.ended)
        {
            wrong.extend(judge(&lives, *ino, (event.invoked, *ended), entries));
        }
    }
    wrong
}

fn lives(history: &History) -> Lives<'_> {
    let mut lives = Lives::new();
    for event in history.events() {
        let done = done(event);
        match &event.call {
            Call::Make { dir, name, .. } => {
                let life = Life {
                    begun: event.invoked,
                    there: done,
                    ..Life::default()
                };
                lives.insert((*dir, name), life);
            }
            Call::Unlink { dir, name } => {
                if let Some(life) = lives.get_mut(&(*dir, name)) {
                    life.leaving = Some(event.invoked);
                    life.gone = done;
                }
            }
            _ => {}
        }
    }
    lives
}

/// When a call had surely been carried out.
fn done(event: &Event) -> Option<u64> {
    match &event.ended {
        Some((at, Ok(_))) => Some(*at),
        _ => None,
    }
}

fn judge(lives: &Lives<'_>, dir: Ino, (from, to): (u64, u64), entries: &[DirEntry]) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut shown = BTreeMap::new();
    for entry in entries {
        *shown.entry(&entry.name).or_insert(0) += 1;
    }
    let mut say = |name: &Name, what: &str| {
        let name = String::from_utf8_lossy(name);
        wrong.push(format!(
            "the listing of {dir:?} at {from}..{to} {what} {name}"
        ));
    };
    for (name, times) in &shown {
        if *times > 1 {
            say(name, "shows more than once");
        }
        match lives.get(&(dir, *name)) {
            None => say(name, "shows what nobody made:"),
            Some(life) if life.begun > to => say(name, "shows before it was made:"),
            Some(life) if life.gone.is_some_and(|gone| gone < from) => say(name, "still shows"),
            Some(_) => {}
        }
    }
    for ((_, name), life) in lives.iter().filter(|((of, _), _)| *of == dir) {
        let throughout = life.there.is_some_and(|there| there < from)
            && life.leaving.is_none_or(|leaving| leaving > to);
        if throughout && !shown.contains_key(name) {
            say(name, "does not show");
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_model::history::ClientId;
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::place::Cookie;
    use polyfs_schema::vfs::Handle;

    const DIR: Ino = Ino(9);
    const ONE: ClientId = ClientId(1);

    fn make(history: &mut History, name: &str) {
        let new = crate::client::new(FileKind::Regular);
        let event = history.invoke(
            ONE,
            Call::Make {
                dir: DIR,
                name: name.into(),
                new,
            },
        );
        history.end(event, Ok(Reply::Done));
    }

    fn list(history: &mut History, names: &[&str]) {
        let (handle, cookie, limit) = (Handle(0), Cookie::START, 100);
        let event = history.invoke(
            ONE,
            Call::ReadDir {
                ino: DIR,
                handle,
                cookie,
                limit,
                plus: false,
            },
        );
        let entry = |name: &&str| DirEntry {
            cookie,
            name: (*name).into(),
            ino: Ino(1),
            kind: FileKind::Regular,
            attr: None,
        };
        history.end(event, Ok(Reply::Entries(names.iter().map(entry).collect())));
    }

    #[test]
    fn a_listing_shows_what_is_there_and_nothing_else() {
        let mut history = History::default();
        make(&mut history, "a");
        make(&mut history, "b");
        list(&mut history, &["b", "a"]);
        let event = history.invoke(
            ONE,
            Call::Unlink {
                dir: DIR,
                name: b"a".to_vec(),
            },
        );
        list(&mut history, &["b", "a"]);
        list(&mut history, &["b"]);
        history.end(event, Ok(Reply::Done));
        list(&mut history, &["b"]);
        assert_eq!(wrong(&history), Vec::<String>::new());
        list(&mut history, &["a", "b"]);
        list(&mut history, &[]);
        list(&mut history, &["b", "b"]);
        list(&mut history, &["b", "phantom"]);
        make(&mut history, "phantom");
        assert_eq!(wrong(&history).len(), 4, "{:#?}", wrong(&history));
    }
}
