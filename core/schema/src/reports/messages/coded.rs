//! The form in which health reasons and refusals are sent.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec;

/// A reason's code and named fields. Unlike a positional enum, it lets a release add a reason without a new feature level.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodedReason {
    pub(super) code: String,
    fields: Vec<(String, Bytes)>,
    /// The released text, which a receiver displays if it does not know the code. It is never parsed.
    pub(super) text: String,
}

impl CodedReason {
    pub(super) fn new(code: &str, text: String) -> Self {
        Self {
            code: code.into(),
            fields: Vec::new(),
            text,
        }
    }

    pub(super) fn with<T: Serialize>(mut self, name: &str, value: &T) -> Self {
        self.fields.push((name.into(), codec::encode(value).into()));
        self
    }

    pub(super) fn field<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let (_, value) = self.fields.iter().find(|(it, _)| it == name)?;
        codec::decode("field of a reason", value).ok()
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::ids::NodeId;
    use crate::messages::{HealthReason, List, Name, RefusalReason};

    #[test]
    fn every_reason_is_restored_without_its_text() {
        let without_text = |coded| CodedReason {
            text: String::new(),
            ..coded
        };
        let mut count = 0;
        for line in include_str!("../../../testdata/messages.txt").lines() {
            match line.split(" | ").collect::<Vec<_>>()[..] {
                ["HealthReason", _, text, ..] => {
                    let sent = HealthReason::decode(text);
                    assert_eq!(
                        HealthReason::from_coded(&without_text(sent.to_coded())),
                        sent
                    );
                }
                ["RefusalReason", _, text, ..] => {
                    let sent = RefusalReason::decode(text);
                    let received = RefusalReason::from_coded(&without_text(sent.to_coded()));
                    match sent == RefusalReason::LegacyClusterChanged {
                        true => assert_eq!(received, RefusalReason::ClusterChanged),
                        false => assert_eq!(received, sent),
                    }
                }
                _ => continue,
            }
            count += 1;
        }
        assert!(count > 60, "found only {count} reasons");
    }

    #[test]
    fn fields_have_fixed_names_and_bytes() {
        let volumes = List {
            named: vec![Name("db".into())],
            more: 3,
        };
        let node = NodeId(7);
        let coded = RefusalReason::LosesVolumes { node, volumes }.to_coded();
        assert_eq!(
            codec::encode(&coded.fields),
            b"\x02\x04node\x01\x07\x07volumes\x05\x01\x02db\x03"
        );
    }

    #[test]
    fn an_unknown_or_invalid_reason_is_displayed_as_its_text() {
        let coded = |code| CodedReason::new(code, "n1 is the only node".into());
        for unusable in [
            coded("future"),
            coded("only_node"),
            coded("only_node").with("node", &()),
        ] {
            let reason = RefusalReason::from_coded(&unusable);
            assert_eq!(reason, RefusalReason::Other(unusable.text));
        }

        let node = NodeId(2);
        let extended = coded("only_node").with("future", &()).with("node", &node);
        assert_eq!(
            RefusalReason::from_coded(&extended),
            RefusalReason::OnlyNode { node }
        );
    }
}
