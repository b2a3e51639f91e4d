//! There is one cluster, ever (P3): no node has served another, not even for a while.

use crate::cluster::Run;

pub(super) fn check(run: &Run) -> Result<(), String> {
    match run.clusters.len() {
        1 => Ok(()),
        _ => Err(format!(
            "nodes were in several clusters: {:?}",
            run.clusters
        )),
    }
}
