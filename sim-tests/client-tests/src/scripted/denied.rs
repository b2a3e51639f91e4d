//! A mount whose volume is removed, or whose token is revoked.

use polyfs_client::port::{Input, Output};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::limits::SESSION_RENEWAL;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

use super::locks::set;
use super::script::{
    A, create, expire_session, is_denied, refuse_session, start_sync, with_file, write,
};
use crate::calls::make;
use crate::cluster::{Cluster, ROOT};

#[test]
fn calls_fail_at_once_lost_writes_are_reported_and_the_unmount_completes() {
    let (mut net, (ino, handle)) = with_file(1, 1);
    write(&mut net, 0, (ino, handle), 0, b"unsaved");
    (net.faults.nodes_unreachable, net.master.is_volume_removed) = (true, true);
    let fsync = start_sync(&mut net, ino);
    expire_session(&mut net);
    net.pass(SESSION_RENEWAL);
    assert_eq!(net.outcome(fsync).unwrap(), Err(FsError::Access));
    assert!(net.clients[0].poll_notice().unwrap().loss.is_some());

    let before = net.now.mono;
    for call in [
        Call::Revalidate { ino, handle },
        Call::GetAttr { ino },
        Call::StatFs,
        make(ROOT, "d", FileKind::Directory),
        set(ino, A, 0),
    ] {
        assert_eq!(net.call(call), Err(FsError::Access));
    }
    let release = Call::Release {
        ino,
        handle,
        owner: Some(A),
    };
    assert_eq!(net.call(release), Ok(Reply::Done));
    net.input(Input::Unmount);
    assert_eq!((net.now.mono, net.trace.has_unmounted), (before, true));
}

#[test]
fn a_volume_that_was_recreated_under_the_same_name_is_refused() {
    let mut net = Cluster::seeded(1, 1);
    create(&mut net, 0);
    let now = net.now;
    refuse_session(&mut net);
    let client = &mut net.clients[0];
    let Some(Output::SendMaster {
        message,
        request: MasterRequest::OpenSession { .. },
    }) = client.poll_output()
    else {
        panic!("no new session was requested");
    };
    let reply = MasterReply::Opened {
        session: SessionId(2),
        renewal: Renewal(1),
        root: Ino(ROOT.0 + 1),
    };
    client.handle_input(now, Input::MasterAnswer { message, reply });
    let outputs = Vec::from_iter(std::iter::from_fn(|| client.poll_output()));
    assert!(
        outputs
            .iter()
            .any(|it| matches!(it, Output::Refused { .. }))
    );
    let close = MasterRequest::CloseSession {
        session: SessionId(2),
    };
    let closes =
        |it: &Output| matches!(it, Output::SendMaster { request, .. } if *request == close);
    assert!(outputs.iter().any(closes), "the other volume stays in use");
    assert!(is_denied(&mut net));
}
