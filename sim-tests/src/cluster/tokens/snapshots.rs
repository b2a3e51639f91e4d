//! A token reads the snapshots that users took, and no others.

use polyfs_access::snapshot;
use polyfs_master::operator::{Answer, Request};
use polyfs_runtime_sim::World;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::RequestBody;
use polyfs_schema::security::Principal;
use polyfs_schema::snapshot::{SnapshotReply, SnapshotRequest};

use super::probe::{Probe, ask_master};
use super::{Fault, OWN, Plan, READER, Secured, inspect};

/// Mounts a manual snapshot and those of a backup, a copy and a mirror, and reads them without mounting.
///
/// # Panics
/// Unless a token succeeds with only the first.
pub fn check_internal_snapshots(seed: u64) {
    World::run(seed, async move |world| {
        let secured = Secured::begin(world, Plan::of(Fault::LeaderCrash));
        secured.form().await;
        let taking = secured.run_as(Principal::Cluster, |access| async move {
            let (own, mut taken) = (inspect(&access, OWN, true).await, Vec::new());
            for name in [
                "manual",
                "backup-0123abcd-0123abcd-0123abcd",
                "volume-copy-2-0123abcd0123abcd",
            ] {
                taken.push(snapshot::create(&access, VolumeId::DEFAULT, name).await);
            }
            taken.push(snapshot::create_temporary(&access, VolumeId::DEFAULT).await);
            (own, taken)
        });
        let (own, taken) = taking.await;
        let reading = secured.run_as(Principal::Token(READER), |access| async move {
            let (mut probe, _) = Probe::open(&access, OWN).await.expect("a session");
            for taken in taken.into_iter().map(|it| it.expect("a snapshot")) {
                let (session, name, is_manual) =
                    (probe.session, taken.name.clone(), taken.name == "manual");
                let mount = Request::Snapshot(SnapshotRequest::Mount { session, name });
                let reply = ask_master(&access, MasterRequest::Operator(mount)).await;
                let MasterReply::Operator(Answer::Snapshot(SnapshotReply::Snapshot(mounted))) =
                    reply
                else {
                    panic!("mounting {} got {reply:?}", taken.name);
                };
                assert_eq!(
                    mounted.is_ok(),
                    is_manual,
                    "token isolation: {}",
                    taken.name
                );
                // The file's first chunk, and its name.
                let reads = own.reads().into_iter().take(2);
                let reads = reads
                    .map(|(place, body)| (place, RequestBody::AtSnapshot(taken.id, body.into())));
                let outcome = if is_manual {
                    Ok(())
                } else {
                    Err(FsError::Stale)
                };
                probe.expect(reads.collect(), &[outcome]).await;
            }
        });
        reading.await;
    });
}
