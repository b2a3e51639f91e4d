//! Ends a copy, an import or a restore before it takes the space of applications.

use std::io;
use std::sync::Arc;

use polyfs_access::volume::allowance::{Allowance, Grant, RETRY_INTERVAL, Shortage};
use polyfs_cli_support::format::bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_transfer::volume::Admission;

use crate::cluster::ClusterAccess;
use crate::terminal::outcome::Failure;

/// The key in the details of a [`Failure`] for lack of space.
const SPARE_KEY: &str = "spare_bytes";

/// Makes a writer's threads wait for an allowance. They proceed only within [`guard`].
pub(crate) fn admission(allowance: &Allowance) -> Admission {
    let allowance = allowance.clone();
    Arc::new(move |bytes| {
        loop {
            match allowance.take(bytes) {
                Grant::Granted => return Ok(()),
                Grant::Wait => std::thread::sleep(RETRY_INTERVAL),
                Grant::Refused(_) => return Err(io::Error::other(FsError::NoSpace)),
            }
        }
    })
}

/// Runs `work`, which fills `volume`, unless the spare space runs out.
pub(crate) async fn guard<T>(
    access: &ClusterAccess,
    volume: VolumeId,
    allowance: &Allowance,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        shortage = allowance.watch(access, volume) => Err(explain(shortage)),
        result = work => result,
    }
}

/// Whether [`guard`] has ended the work, which must then free its space.
pub(crate) fn is_shortage(error: &anyhow::Error) -> bool {
    let failure = error.downcast_ref::<Failure>();
    failure.is_some_and(|it| it.details.iter().any(|(key, _)| *key == SPARE_KEY))
}

fn explain(shortage: Shortage) -> anyhow::Error {
    let (spare, node) = (bytes(shortage.spare_bytes), shortage.node);
    let cause = match shortage.needed_bytes {
        Some(needed) => format!("the data needs {}, but only {spare} fit", bytes(needed)),
        None => "stopped, because no more fits".into(),
    };
    let message = format!(
        "not enough space: {cause} beside the margin that each node keeps for applications. The fullest node is {node}, and `polyfs status` shows the others. Delete files or snapshots, add nodes, or choose other --disks or fewer --replicas"
    );
    Failure {
        code: "refused",
        message,
        details: vec![(SPARE_KEY, shortage.spare_bytes.into())],
    }
    .into()
}
