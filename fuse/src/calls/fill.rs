//! Records whether any call fails while the mount has the [fill lock](polyfs_schema::fill).
//!
//! Docker ends a failed copy with the same request as a complete one, so only the mount can tell them apart. A new worker
//! inherits no record, and so fails the fill.

use parking_lot::Mutex;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::vfs::{Call, Handle};

/// The part of a client's state that changes when it loses its locks or buffered changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Continuity {
    session: Option<SessionId>,
    write_losses: u64,
}

impl Continuity {
    pub(crate) fn of(client: &polyfs_driver::ClientHandle) -> Self {
        Self {
            session: client.latest_session(),
            write_losses: client.write_losses(),
        }
    }
}

#[derive(Clone, Copy)]
struct Fill {
    handle: Handle,
    start: Continuity,
    has_failed: bool,
}

#[derive(Default)]
pub(crate) struct FillMonitor(Mutex<Option<Fill>>);

impl FillMonitor {
    /// Returns false while another handle has a fill, which then has lost its lock and must stay fenced.
    pub(crate) fn begin(&self, handle: Handle, start: Continuity) -> bool {
        let fill = Fill {
            handle,
            start,
            has_failed: false,
        };
        self.0.lock().get_or_insert(fill).handle == handle
    }

    /// Returns whether `handle` had the fill.
    pub(crate) fn end(&self, handle: Handle) -> bool {
        self.0.lock().take_if(|it| it.handle == handle).is_some()
    }

    pub(crate) fn is_intact(&self, handle: Handle, now: Continuity) -> bool {
        let fill = *self.0.lock();
        fill.is_some_and(|it| it.handle == handle && it.start == now && !it.has_failed)
    }

    /// Whether the call must fail. The lock ends with the session, and a resumed copy could overwrite its successor's files.
    pub(crate) fn fences(&self, call: &Call, now: impl FnOnce() -> Continuity) -> bool {
        let may_copy = match call {
            Call::Make { .. } | Call::Create { .. } => true,
            Call::Open { flags, .. } => flags.write,
            _ => false,
        };
        let fill = may_copy.then(|| *self.0.lock()).flatten();
        fill.is_some_and(|it| it.start.session != now().session)
    }

    pub(crate) fn on_error(&self, error: FsError) {
        let is_routine = matches!(
            error,
            FsError::NotFound
                | FsError::Exists
                | FsError::NotEmpty
                | FsError::NoData
                | FsError::NoSuchAddress
                | FsError::Unsupported
                | FsError::WouldBlock
                | FsError::BadHandle
        );
        if !is_routine && let Some(fill) = &mut *self.0.lock() {
            fill.has_failed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::OpenFlags;

    use super::*;

    const OWN: Handle = Handle(1);
    const OTHER: Handle = Handle(2);

    const fn state(session: u64, write_losses: u64) -> Continuity {
        Continuity {
            session: Some(SessionId(session)),
            write_losses,
        }
    }

    #[test]
    fn a_failed_call_or_a_loss_fails_the_fill() {
        let monitor = FillMonitor::default();
        assert!(!monitor.is_intact(OWN, state(1, 0)), "as in a new worker");
        monitor.on_error(FsError::Io);
        assert!(monitor.begin(OWN, state(1, 0)));
        monitor.on_error(FsError::NotFound);
        assert!(monitor.is_intact(OWN, state(1, 0)));
        assert!(!monitor.is_intact(OWN, state(1, 1)) && !monitor.is_intact(OWN, state(2, 0)));
        monitor.on_error(FsError::QuotaExceeded);
        assert!(!monitor.is_intact(OWN, state(1, 0)));
    }

    #[test]
    fn a_fill_that_lost_its_session_is_fenced_until_it_ends() {
        let monitor = FillMonitor::default();
        let (ino, flags) = (Ino(2), OpenFlags::READ_WRITE);
        let fences = |session| monitor.fences(&Call::Open { ino, flags }, || state(session, 0));
        assert!(monitor.begin(OWN, state(1, 0)) && !fences(1));
        assert!(!monitor.begin(OTHER, state(2, 0)) && !monitor.end(OTHER));
        assert!(fences(2));
        assert!(monitor.end(OWN) && !fences(2));
    }
}
