//! What was done to a world, and when: for those who read of a run afterwards.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_runtime_sim::true_time;

use super::{Fault, Plan};

/// See the module. Clones are the same.
#[derive(Clone, Default)]
pub(super) struct Story(Arc<Mutex<Told>>);

#[derive(Default)]
struct Told {
    plan: Option<Plan>,
    faults: Vec<Struck>,
    remarks: Vec<(Duration, String)>,
}

/// A fault that has begun.
#[derive(Clone, Copy)]
pub(super) struct Struck {
    pub(super) fault: Fault,
    /// Whom it hit, if it hits a node.
    pub(super) node: usize,
    pub(super) from: Duration,
    pub(super) to: Option<Duration>,
}

impl Story {
    pub(super) fn begin(&self, plan: &Plan) {
        self.0.lock().plan = Some(plan.clone());
    }

    pub(super) fn plan(&self) -> Plan {
        self.0.lock().plan.clone().expect("a run begins with it")
    }

    /// Returns its number.
    pub(super) fn strikes(&self, fault: Fault, node: usize) -> usize {
        let (faults, from, to) = (&mut self.0.lock().faults, true_time(), None);
        faults.push(Struck {
            fault,
            node,
            from,
            to,
        });
        faults.len() - 1
    }

    pub(super) fn is_over(&self, number: usize) {
        self.0.lock().faults[number].to = Some(true_time());
    }

    pub(super) fn faults(&self) -> Vec<Struck> {
        self.0.lock().faults.clone()
    }

    pub(super) fn remark(&self, what: String) {
        self.0.lock().remarks.push((true_time(), what));
    }

    pub(super) fn remarks(&self) -> Vec<(Duration, String)> {
        self.0.lock().remarks.clone()
    }
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.plan())?;
        let mut remarks = self.remarks().into_iter();
        remarks.try_for_each(|(at, what)| writeln!(f, "{at:>10.3?}  {what}"))
    }
}
