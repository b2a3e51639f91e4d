//! Predicts that an operation needs a transaction, which saves the log entry that would only report it (P7).

use bytes::Bytes;
use polyfs_schema::command::{Applied, Command, CommandBody};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::Places;

use crate::apply_at;
use crate::offline::Patch;
use crate::session::{self, Status};

/// Whether the command would span regions if it were applied now. `Begin` plans it again, so a wrong guess is harmless.
pub(super) fn spans_regions(
    state: &dyn KvRead,
    places: Places,
    level: Level,
    command: &Command,
) -> Result<bool, KvError> {
    let CommandBody::Meta(op) = &command.body else {
        return Ok(false);
    };
    let footprint = op.footprint();
    let mut inos = command.unseen.iter().chain(&footprint.home);
    let creates_file = footprint.creates && !footprint.counts_subdirs && footprint.moves.is_empty();
    let may_need_rename_lock = footprint.counts_subdirs && !footprint.moves.is_empty();
    let is_candidate = footprint.changes_namespace()
        && !creates_file
        && (may_need_rename_lock || inos.any(|ino| !places.covers(ino.bucket().places())));
    // `Begin` does not record a new session, which may have the file open that it unlinks.
    if !is_candidate || session::status(state, command.session)? != Status::Seen {
        return Ok(false);
    }
    let applied = apply_at(&mut Patch::new(state), level, command, &Bytes::new())?;
    Ok(matches!(applied, Applied::Distributed(_)))
}
