//! Merges a briefcase with a peer. The base is committed with the tree, so it is right in any copy or earlier state.

use std::io;
use std::sync::Arc;

use polyfs_mirror::{
    Base, Engine, Error, Journal, Observer, Options, Report, Scope, Side, planted,
};

use crate::peer::Peer;
use crate::remote::BriefcaseRemote;
use crate::store::Briefcase;

/// The most rounds after the first.
const RETRIES_MAX: usize = 32;

struct ManifestJournal {
    remote: Arc<BriefcaseRemote>,
    peer: String,
}

impl Journal for ManifestJournal {
    fn commit(&mut self, base: &Base, delta: &[u8]) -> io::Result<()> {
        let mut store = self.remote.store.lock();
        store.set_base(&self.peer, base.encode(), delta);
        store.commit()
    }
}

/// Syncs in both directions. The peer is the left side, and so keeps the name in a conflict.
///
/// # Errors
/// If either side fails or the observer cancels. The next sync resumes.
pub fn sync(
    mut briefcase: Briefcase,
    peer: &Peer,
    options: Options,
    observer: &dyn Observer,
) -> Result<Report, Error> {
    let id = if planted!("briefcase_shared_base") {
        ""
    } else {
        &peer.id
    };
    let mut base = briefcase
        .base(id)
        .map(Base::decode)
        .transpose()
        .map_err(Error::Unavailable)?;
    // The files of a directory that came back from a backup are no edits.
    if let Some(known) = &base
        && known
            .is_ahead_of(Side::Left, &*peer.remote)
            .map_err(Error::Unavailable)?
    {
        briefcase.forget(peer);
        base = None;
    }
    let remote = Arc::new(BriefcaseRemote::new(briefcase));
    let journal = Box::new(ManifestJournal {
        remote: Arc::clone(&remote),
        peer: id.to_owned(),
    });
    let dry_run = options.dry_run;
    let options = Options {
        two_way: true,
        ..options
    };
    let mut engine = Engine::new(
        Arc::clone(&peer.remote),
        remote.clone(),
        base.unwrap_or_default(),
        journal,
        options,
    )?;
    if dry_run {
        return engine.round(Scope::Full, observer);
    }
    let result = run_rounds(&mut engine, &remote, observer);
    let mut store = remote.store.lock();
    if result.is_ok() {
        store.close().map_err(Error::Journal)?;
    } else if let Err(error) = store.commit_packs() {
        tracing::info!(%error, "cannot save the partial transfer");
    }
    result
}

/// On a full stick, the files that one round deletes or replaces make space for the next.
fn run_rounds(
    engine: &mut Engine,
    remote: &BriefcaseRemote,
    observer: &dyn Observer,
) -> Result<Report, Error> {
    let mut report = engine.round(Scope::Full, observer)?;
    for _ in 0..RETRIES_MAX {
        if !remote.take_was_full() {
            break;
        }
        remote
            .store
            .lock()
            .reclaim(&[], true)
            .map_err(Error::Journal)?;
        let next = engine.round(Scope::Full, observer)?;
        let stuck = next.changes() == 0;
        report = combine(report, next);
        if stuck {
            break;
        }
    }
    Ok(report)
}

/// Adds up the work of two rounds. Only the problems of the last remain.
fn combine(first: Report, mut last: Report) -> Report {
    for side in Side::BOTH {
        last.copied[side] += first.copied[side];
        last.removed[side] += first.removed[side];
        last.updated[side] += first.updated[side];
    }
    last.bytes += first.bytes;
    last.resumed_bytes += first.resumed_bytes;
    last.conflicts.extend(first.conflicts);
    last
}
