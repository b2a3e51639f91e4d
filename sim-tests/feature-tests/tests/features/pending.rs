//! The calls that wait for the cluster, for the check of its status.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use polyfs_runtime_sim::true_time;
use polyfs_schema::vfs::Call;
use polyfs_sim_tests::cluster::testbed::PendingCall;

/// The calls of each open mount, by the name of its machine.
#[derive(Default)]
pub(super) struct PendingCalls(RefCell<BTreeMap<String, Vec<Weak<PendingCall>>>>);

impl PendingCalls {
    /// The call is pending until the result is dropped. A wait for a lock does not count.
    pub(super) fn begin(&self, machine: &str, call: &Call) -> Rc<PendingCall> {
        let (began, is_read) = (true_time(), matches!(call, Call::Read { .. }));
        let pending = Rc::new(PendingCall { began, is_read });
        let mut mounts = self.0.borrow_mut();
        let calls = mounts.entry(machine.into()).or_default();
        calls.retain(|it| it.strong_count() > 0);
        if !matches!(call, Call::SetLock { .. }) {
            calls.push(Rc::downgrade(&pending));
        }
        pending
    }

    pub(super) fn remove_mount(&self, machine: &str) {
        self.0.borrow_mut().remove(machine);
    }

    pub(super) fn by_mount(&self) -> Vec<Vec<PendingCall>> {
        let live =
            |calls: &Vec<Weak<_>>| calls.iter().filter_map(|it| Some(*it.upgrade()?)).collect();
        self.0.borrow().values().map(live).collect()
    }
}
