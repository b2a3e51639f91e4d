//! A mount of an exclusive volume: how it states its epoch, and what a refusal does.

use polyfs_client::Client;
use polyfs_client::port::{Input, Output};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::vfs::Call;
use polyfs_schema::writer::WriterRefusal;

use super::handover::upgrade;
use super::script::{create, is_denied, refuse_session, start_sync, with_file, write};
use crate::cluster::{Cluster, ROOT};

/// Refuses the first client's open request. Returns the epoch that it stated, and the client's next outputs.
pub(super) fn refuse(
    net: &mut Cluster,
    refusal: WriterRefusal,
) -> (Option<SessionId>, Vec<Output>) {
    let now = net.now;
    let client = &mut net.clients[0];
    let mut respond = |refusal| {
        let open = std::iter::from_fn(|| client.poll_output()).find_map(|output| match output {
            Output::SendMaster { message, request } if request != MasterRequest::Map => {
                Some((message, request))
            }
            _ => None,
        });
        let (message, request) = open.expect("a session is requested");
        let reply = MasterReply::WriterRefused(refusal);
        client.handle_input(now, Input::MasterAnswer { message, reply });
        request
    };
    let plain = respond(WriterRefusal::EpochRequired);
    assert!(matches!(plain, MasterRequest::OpenSession { .. }));
    let MasterRequest::OpenWriter(request) = respond(refusal) else {
        panic!("the epoch was not stated");
    };
    let outputs = std::iter::from_fn(|| client.poll_output()).collect();
    (request.previous, outputs)
}

fn held() -> WriterRefusal {
    WriterRefusal::Held {
        session: SessionId(9),
        host: "b".into(),
        is_ending: false,
    }
}

#[test]
fn a_fenced_mount_reports_its_buffered_writes_lost_also_after_an_upgrade() {
    let (mut net, file) = with_file(1, 1);
    upgrade(&mut net);
    write(&mut net, 0, file, 0, b"unsaved");
    refuse_session(&mut net);
    let (previous, _) = refuse(&mut net, WriterRefusal::Fenced);
    assert_eq!(previous, Some(SessionId(1)));
    let fsync = start_sync(&mut net, file.0);
    assert!(net.outcome(fsync).unwrap().is_err());
    assert!(net.clients[0].poll_notice().unwrap().loss.is_some());
    assert_eq!(net.call(Call::GetAttr { ino: ROOT }), Err(FsError::Access));
}

#[test]
fn the_successor_of_a_crashed_client_keeps_its_epoch_and_its_fence() {
    let mut net = Cluster::seeded(1, 1);
    let config = net.client_config();
    net.clients[0] = Client::after_crash(config, SessionId(5), 2, net.now);
    let (previous, outputs) = refuse(&mut net, WriterRefusal::Fenced);
    assert_eq!(previous, Some(SessionId(5)));
    assert!(matches!(outputs[..], [Output::Refused { .. }]));
    assert_eq!(net.call(Call::GetAttr { ino: ROOT }), Err(FsError::Access));
    net.input(Input::Unmount);
    assert!(net.trace.has_unmounted);
}

#[test]
fn a_held_volume_ends_a_new_client_but_not_a_mounted_one() {
    let mut net = Cluster::seeded(1, 1);
    create(&mut net, 0);
    refuse_session(&mut net);
    refuse(&mut net, held());
    assert!(!is_denied(&mut net));

    let config = net.client_config();
    net.clients[0] = Client::new(config, 2, net.now);
    let (previous, outputs) = refuse(&mut net, held());
    assert_eq!(previous, None);
    assert!(matches!(
        outputs[..],
        [Output::Refused { .. }, Output::Gone]
    ));
    assert_eq!(net.clients[0].writer_refusal(), Some(&held()));
}
