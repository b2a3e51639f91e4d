//! A mount whose volume is removed, or whose token is revoked.

use polyfs_client::port::{Input, Output};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

use super::cluster::ROOT;
use super::content::{create, start_sync, write};
use super::harness::Net;
use super::locks::{A, set};
use super::lost_locks::end_session;
use super::names::make;

#[test]
fn calls_fail_at_once_lost_writes_are_reported_and_the_unmount_completes() {
    let mut net = Net::new(1, 1);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"unsaved");
    (net.nodes_unreachable, net.volume_removed) = (true, true);
    let fsync = start_sync(&mut net, ino);
    end_session(&mut net);
    assert_eq!(net.outcomes[&(0, fsync)], Err(FsError::Access));
    assert!(net.clients[0].poll_notice().unwrap().loss.is_some());

    let before = net.now;
    for call in [
        Call::Revalidate { ino, handle },
        Call::GetAttr { ino },
        Call::StatFs,
        make(ROOT, b"d", FileKind::Directory),
        set(ino, A, 0),
    ] {
        assert_eq!(net.call(0, call), Err(FsError::Access));
    }
    let release = Call::Release {
        ino,
        handle,
        owner: Some(A),
    };
    assert_eq!(net.call(0, release), Ok(Reply::Done));
    net.input(0, Input::Unmount);
    assert_eq!((net.now, &net.gone[..]), (before, &[0][..]));
}

#[test]
fn a_volume_that_was_recreated_under_the_same_name_is_refused() {
    let mut net = Net::new(1, 1);
    create(&mut net, 0);
    let now = net.both();
    net.end_session_undrained(0);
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
    assert!(net.is_denied(0));
}
