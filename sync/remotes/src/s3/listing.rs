//! The entries of one directory, from the keys and markers below it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, panic, thread,
};

use polyfs_mirror::{CONTROL_DIR, Entry, Kind, TreePath, Version};

use super::{
    client::Client,
    layout::{Layout, portable},
    metadata::directory,
    pager::Pager,
};
use crate::support::unless_refused;

/// The entry of a name that is both an object and a prefix. Choosing one would make the other look deleted.
pub(super) fn ambiguous() -> Entry {
    Entry::new(Kind::Special, 0, Version::of(b"object and prefix"))
}

/// Whether any key is below `prefix`, apart from the empty object with which web consoles create a folder.
pub(super) fn has_objects(client: &Client, prefix: &str) -> io::Result<bool> {
    let mut pager = Pager::flat(prefix);
    while let Some(page) = pager.next(client)? {
        if page
            .objects
            .iter()
            .any(|(key, entry)| !key.is_empty() || entry.size > 0)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// One level of keys.
#[derive(Default)]
pub(super) struct Level {
    pub objects: BTreeMap<String, Entry>,
    /// The names that are followed by a slash.
    pub prefixes: BTreeSet<String>,
}

impl Level {
    pub(super) fn fetch(client: &Client, prefix: &str) -> io::Result<Self> {
        let (mut level, mut pager) = (Self::default(), Pager::delimited(prefix));
        while let Some(page) = pager.next(client)? {
            for (key, entry) in page.objects {
                if let Some((name, _)) = key.split_once('/') {
                    level.prefixes.insert(name.to_owned());
                } else if !key.is_empty() || entry.size > 0 {
                    level.objects.insert(key, entry);
                }
            }
            let prefixes = page.prefixes.iter().filter(|it| !it.is_empty());
            level
                .prefixes
                .extend(prefixes.map(|it| it.strip_suffix('/').unwrap_or(it).to_owned()));
        }
        Ok(level)
    }
}

/// Lists a directory. A key that is not a path appears under its remainder, which is no valid name, so that the engine
/// reports it and leaves it alone.
pub(super) fn list(
    client: &Client,
    layout: &Layout,
    dir: &TreePath,
) -> io::Result<BTreeMap<String, Entry>> {
    let prefix = layout.contents(dir)?;
    let (level, markers) = thread::scope(|scope| {
        // The control directory has no markers of its own subdirectories.
        let markers = (!dir.is_control()).then(|| {
            thread::Builder::new()
                .spawn_scoped(scope, || Level::fetch(client, &layout.markers(dir)))
        });
        let level = Level::fetch(client, &prefix);
        let markers = markers.map(|it| {
            it.map_err(polyfs_threads::refused)?
                .join()
                .unwrap_or_else(|cause| panic::resume_unwind(cause))
        });
        (level, markers.transpose())
    });
    let (
        Level {
            mut objects,
            prefixes,
        },
        markers,
    ) = (level?, markers?.unwrap_or_default().objects);
    for name in prefixes {
        let below = format!("{prefix}{name}/");
        if matches!(&*name, "" | "." | "..") {
            let page = unless_refused(Pager::flat(&below).next(client))?.flatten();
            let mut keys = page.map(|page| page.objects).unwrap_or_default();
            if keys.is_empty() {
                keys.push((String::new(), directory()));
            }
            objects.extend(
                keys.into_iter()
                    .map(|(key, entry)| (format!("{name}/{key}"), entry)),
            );
        } else if name == CONTROL_DIR || portable(name.as_bytes()).is_err() {
            objects.insert(name, directory());
        } else if let Some(entry) = objects.get_mut(&name) {
            if has_objects(client, &below)? {
                *entry = ambiguous();
            }
        // Some servers keep listing a prefix after its last object is gone.
        } else if markers.contains_key(&name) || has_objects(client, &below)? {
            objects.insert(name, directory());
        }
    }
    for name in markers.into_keys() {
        objects.entry(name).or_insert_with(directory);
    }
    Ok(objects)
}
