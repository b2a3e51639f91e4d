//! The released texts of health reasons, events and refusals, as peers send them and the master stores them.
//!
//! An input is a list of texts, separated by newlines or ` | `.

use polyfs_schema::finding::Finding;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::messages::{Action, AdminRefusal, Cause, HealthReason, SettingHelp};

pub(crate) fn run(input: &[u8]) {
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
        round_trip!(HealthReason, Action, Cause, AdminRefusal, SettingHelp);
        let finding = Finding::SnapshotDamaged {
            volume: VolumeId::DEFAULT,
            name: String::new(),
            what: text.into(),
        };
        assert!(!finding.to_string().is_empty());
    }
}
