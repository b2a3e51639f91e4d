//! Commits changes of the base, after making the trees durable and checking that they are still the same ones.

use crate::{
    Error, Side,
    base::Change,
    generation,
    journal::State,
    pass::{Pass, verify_identity},
    remote::is_full,
    tree::Tree,
};

/// Fails if a tree was swapped or, in a two-way mirror, rolled back.
pub(crate) fn verify_trees(pass: &Pass<'_>, state: &State) -> Result<(), Error> {
    for side in Side::BOTH {
        let (tree, base) = (&pass.trees[side], state.base());
        verify_identity(tree, side, base)?;
        if pass.options.two_way
            && base
                .is_ahead_of(side, &*tree.remote)
                .map_err(Error::Unavailable)?
        {
            return Err(generation::rolled_back());
        }
    }
    Ok(())
}

/// Whether the side has a generation counter.
pub(crate) fn counts(tree: &Tree, side: Side, state: &State) -> bool {
    tree.is_written && state.base().identity(side).is_some()
}

/// A one-way mirror advances its target's counter only at the end of a round, since it never copies from there.
pub(crate) fn commit(
    pass: &Pass<'_>,
    state: &mut State,
    mut changes: Vec<Change>,
) -> Result<(), Error> {
    if pass.options.dry_run {
        state.assume(changes);
        return Ok(());
    }
    pass.trees
        .iter()
        .try_for_each(Tree::sync)
        .map_err(Error::Unavailable)?;
    for side in Side::BOTH
        .into_iter()
        .filter(|&side| counts(&pass.trees[side], side, state))
    {
        if !changes
            .iter()
            .any(|it| generation::is_outdated_by(state.base(), side, it))
        {
            continue;
        }
        if !pass.options.two_way {
            pass.outcome().has_outdated_target = true;
            continue;
        }
        match generation::advance(&pass.trees[side], state.base().generation(side), false) {
            Ok(Some(next)) => changes.push(Change::Generation(side, next)),
            Ok(None) => return Err(generation::rolled_back()),
            // The changes of a full or read-only tree must still arrive.
            Err(error)
                if is_full(&error) || error.kind() == std::io::ErrorKind::ReadOnlyFilesystem =>
            {
                tracing::warn!(%error, "cannot advance the target's generation counter");
            }
            Err(error) => return Err(Error::Unavailable(error)),
        }
    }
    state.commit(changes)
}
