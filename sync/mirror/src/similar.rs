//! Recognises a file that was both renamed and edited, by the content that it has kept.

use std::io::Read;

use crate::{Kind, Side, pass::Pass, plan::Item};

/// How much of each file is compared.
const HEAD_BYTES: u64 = 64 << 10;
/// With more removed files than this, or more candidates, none is read.
const FILES_MAX: usize = 64;

fn head(pass: &Pass<'_>, side: Side, item: &Item) -> Option<Vec<u8>> {
    let entry = item.entries[side].filter(|_| !pass.is_stopping())?;
    let (reader, mut bytes) = (
        pass.trees[side].remote.read(&item.path, &entry, 0).ok()?,
        Vec::new(),
    );
    // A growing file is not followed beyond its scanned size.
    let length = entry.size.min(HEAD_BYTES);
    reader.take(length).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Whether `new` starts and ends with three quarters of `old`. Zeros do not count, since unrelated images share them.
fn is_similar(old: &[u8], new: &[u8]) -> bool {
    let start = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let ends = old[start..].iter().rev().zip(new[start..].iter().rev());
    let end = old.len() - ends.take_while(|(a, b)| a == b).count();
    let weight = |bytes: &[u8]| bytes.iter().filter(|&&it| it != 0).count();
    weight(old) > 0 && weight(&old[start..end]) * 4 <= weight(old)
}

/// Pairs files that are `new` on the right with `old` ones that only the left still has.
///
/// A wrong pair would grant one file's rights to another, so the copy's mode and owner must be unchanged, and the match unique.
pub(crate) fn pairs<'a>(
    pass: &Pass<'_>,
    mut old: Vec<&'a Item>,
    mut new: Vec<&'a Item>,
) -> Vec<(&'a Item, &'a Item)> {
    let is_file =
        |item: &Item, side: Side| item.entries[side].is_some_and(|it| it.kind == Kind::File);
    let fits = |new: &Item, old: &Item| {
        new.entries[Side::Right].map(|it| it.attributes)
            == old.base().map(|it| it.sides[Side::Right].attributes)
    };
    old.retain(|it| is_file(it, Side::Left));
    if old.len() > FILES_MAX {
        return Vec::new();
    }
    new.retain(|it| is_file(it, Side::Right) && old.iter().any(|old| fits(it, old)));
    if new.is_empty() || new.len() > FILES_MAX {
        return Vec::new();
    }
    let heads = |items: Vec<&'a Item>, side| {
        Vec::from_iter(
            items
                .into_iter()
                .filter_map(|it| Some((it, head(pass, side, it)?))),
        )
    };
    let (old, mut found) = (heads(old, Side::Left), Vec::new());
    for (new, content) in heads(new, Side::Right) {
        let matching = old
            .iter()
            .filter(|it| fits(new, it.0) && is_similar(&it.1, &content));
        found.extend(matching.map(|it| (new, it.0)));
    }
    let is_unique = |(new, old): &(&Item, &Item)| {
        found
            .iter()
            .filter(|it| it.0.path == new.path || it.1.path == old.path)
            .count()
            == 1
    };
    found.iter().copied().filter(is_unique).collect()
}
