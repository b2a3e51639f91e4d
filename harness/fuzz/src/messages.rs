//! Health reasons, events and refusals, as peers send them and the master stores them, and the extensions of heartbeats.
//!
//! An input is read as a message, and as a list of released texts, separated by newlines or ` | `.

use polyfs_net::wire::{Call, Message, Reply};
use polyfs_schema::codec;
use polyfs_schema::finding::Finding;
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::{Action, Cause, HealthReason, RefusalReason, SettingHelp};
use polyfs_schema::typed_reasons::{CommandOutcome, TypedStatus};

pub(crate) fn run(input: &[u8]) {
    match codec::decode("message", input) {
        Ok(Message::Call { body, .. }) => check_heartbeat(body),
        Ok(Message::Reply {
            body: Reply::Master(reply),
            ..
        }) => check_reasons(reply),
        _ => {}
    }
    check_texts(input);
}

fn check_heartbeat(call: Call) {
    if let Some((heartbeat, extras)) = HeartbeatExtras::from_call(call) {
        let again: Call = extras.clone().into_call(heartbeat.clone());
        assert_eq!(HeartbeatExtras::from_call(again), Some((heartbeat, extras)));
    }
}

fn check_reasons(reply: MasterReply) {
    if let MasterReply::Operator(answer) = &reply {
        if let Some(CommandOutcome::Refused(refusal)) = CommandOutcome::from_answer(answer) {
            assert_eq!(
                refusal.to_string().is_empty(),
                refusal.released_text().is_empty()
            );
        }
    } else if let Some(status) = TypedStatus::from_reply(reply) {
        let again = status.clone().into_reply(&MasterRequest::TypedStatus);
        assert_eq!(TypedStatus::from_reply(again), Some(status));
    }
}

fn check_texts(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let parts = input.lines().flat_map(|line| line.split(" | "));
    for text in parts.chain([&*input]) {
        macro_rules! round_trip {
            ($($type:ty),+) => {$(
                let message = <$type>::decode(text);
                assert_eq!(message.released_text(), text, "{message:?}");
                assert_eq!(message.to_string().is_empty(), text.is_empty());
            )+};
        }
        round_trip!(HealthReason, Action, Cause, RefusalReason, SettingHelp);
        let finding = Finding::SnapshotDamaged {
            volume: VolumeId::DEFAULT,
            name: String::new(),
            what: text.into(),
        };
        assert!(!finding.to_string().is_empty());
    }
}
