//! Renews a session's leases and views, and adopts the leases that it reasserts after a failover.

use alloc::vec::Vec;

use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::request::{Assertion, LeaseSerial, Renewed};

use super::context::LeaseContext;

/// Handles a renewal once a read index has confirmed this leadership. Returns `None` if the session is over.
pub(crate) fn renew(
    cx: &mut LeaseContext<'_>,
    session: SessionId,
    assertion: Option<Assertion>,
) -> Result<Option<Renewed>, KvError> {
    if cx.sessions.is_ending(session) || crate::session::is_over(cx.state, session)? {
        return Ok(None);
    }
    let by = cx.env.leadership();
    let holds = match assertion {
        Some(Assertion { to, holds, .. }) if to == by => {
            if cx
                .inheritance
                .reassert(cx.env, cx.state, cx.leases, session, &holds)?
            {
                cx.resume_after_grace();
            }
            holds
        }
        // An assertion to another leader may be outdated.
        Some(_) | None => Vec::new(),
    };
    let until = cx.env.now.mono + LEASE_TERM;
    cx.leases.extend_term(session, until);
    cx.views.extend_term(session, until);
    let serial = LeaseSerial::taken_up(by.term);
    let taken = holds
        .iter()
        .map(|hold| hold.ino)
        .filter(|ino| cx.leases.is_current(*ino, session, serial))
        .collect();
    Ok(Some(Renewed {
        by,
        waits: cx.inheritance.awaits(session),
        taken,
        epoch: cx.env.descriptor.epoch,
        places: cx.env.descriptor.places,
        recalled: cx.views.recalled_from(session),
    }))
}
