//! When a call that waits for another mount times out.

use polyfs_client::port::{Input, MasterRequest, Output};
use polyfs_schema::level::Level;
use polyfs_schema::request::{Answer, Refusal};
use polyfs_schema::vfs::Call;

use crate::cluster::{Cluster, Packet, ROOT};

#[test]
fn a_call_waits_for_as_long_as_the_lease_holder_makes_progress() {
    let mut cluster = Cluster::at(Level::BASE);
    cluster.network.hold(Packet::is_response);
    let call = cluster.start(Call::GetAttr { ino: ROOT });
    for second in 1..=100_u8 {
        let responses = cluster.network.take_held();
        cluster.network.hold(Packet::is_response);
        for response in responses {
            if let Input::Answer { message, .. } = response {
                cluster.input(Input::Answer {
                    message,
                    answer: Answer::Refused(Refusal::Busy),
                    payload: vec![second.min(60)].into(),
                });
            }
        }
        assert_eq!(cluster.has_finished(call), second >= 90, "at {second} s");
        cluster.pass_millis(1000);
    }
}

#[test]
fn the_master_learns_before_the_next_renewal_that_a_mount_has_no_timeout() {
    let mut cluster = Cluster::at(Level::BASE);
    let (client, now) = (&mut cluster.clients[0], cluster.now);
    let expected = MasterRequest::SetPatient {
        session: client.session_id().unwrap(),
        is_patient: true,
    };
    client.follow_volume_timeout();
    client.report_timeout(now);
    client.handle_input(now, Input::Tick);
    let mut outputs = std::iter::from_fn(|| client.poll_output());
    assert!(
        outputs.any(|it| matches!(it, Output::SendMaster { request, .. } if request == expected))
    );
}
