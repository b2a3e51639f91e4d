//! Pins the released texts, and checks that decoding is their exact inverse.

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::string::{String, ToString};
use std::vec::Vec;
use std::{format, vec};

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::text_of;
use proptest::collection::vec;
use proptest::prelude::{BoxedStrategy, Strategy as _};

use super::*;
use crate::finding::Finding;
use crate::ids::{ClusterId, GroupId, NodeId, VolumeId};
use crate::level::Level;
use crate::place::Ino;

/// What all enums of messages have in common.
pub(super) trait Message: Debug + Display + PartialEq + Sized {
    fn every_variant(source: &mut Source) -> Vec<Self>;
    fn from_text(text: &str) -> Self;
    /// The template, the code and the released text.
    fn parts(&self) -> (&'static str, &'static str, String);
}

/// The values for the fields of messages. Each list is used in a cycle.
#[derive(Debug)]
pub(super) struct Source {
    choices: Vec<usize>,
    texts: Vec<String>,
}

impl Source {
    /// Its texts are made of `pieces`.
    fn any(pieces: &[&'static str]) -> BoxedStrategy<Self> {
        let lists = (
            vec(0..1_usize << 16, 1..400),
            vec(text_of(pieces, 1..4), 1..30),
        );
        lists
            .prop_map(|(choices, texts)| Self { choices, texts })
            .boxed()
    }

    /// Its texts imitate other messages, in whole and in part.
    fn hostile() -> BoxedStrategy<Self> {
        let texts = golden().map(|line| line[2]);
        let tails = texts
            .clone()
            .filter_map(|text| Some(&text[text.find(' ')?..]));
        let special = [
            "",
            "; ",
            ", ",
            " at ",
            " and 1 more",
            "{node}",
            "}",
            "\n",
            "\x1b[2J",
            "é",
        ];
        let special = special.into_iter().cycle().take(100);
        Self::any(&Vec::from_iter(texts.chain(tails).chain(special)))
    }

    fn fixed() -> Self {
        Self {
            choices: vec![1],
            texts: vec!["text".into()],
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.choices.rotate_left(1);
        self.choices[0] % limit
    }

    fn text(&mut self) -> String {
        self.texts.rotate_left(1);
        self.texts[0].clone()
    }
}

pub(super) trait Sample {
    fn sample(source: &mut Source) -> Self;
}

macro_rules! samples {
    ($($type:ty: |$source:ident| $value:expr;)+) => {$(
        impl Sample for $type {
            fn sample($source: &mut Source) -> Self {
                $value
            }
        }
    )+};
}

samples! {
    usize: |source| [0, 1, 42, Self::MAX][source.below(4)];
    u64: |source| [0, 1, 42, Self::MAX][source.below(4)];
    Level: |source| Self([0, 7, u16::MAX][source.below(3)]);
    NodeId: |source| Self(u64::sample(source));
    GroupId: |source| Self(u64::sample(source));
    ClusterId: |source| Self([0, 0xabc, u128::MAX][source.below(3)]);
    Name: |source| Self(["db", "n1", "g1", "volume", "token", "is", "was", "a.b-c_d"][source.below(8)].into());
    String: |source| source.text();
}

impl<T: Sample> Sample for List<T> {
    fn sample(source: &mut Source) -> Self {
        let items = (0..=source.below(5)).map(|_| T::sample(source));
        Self::abridged(items.collect(), 3)
    }
}

fn golden() -> impl Iterator<Item = Vec<&'static str>> + Clone {
    let lines = include_str!("../../../testdata/messages.txt").lines();
    let lines = lines.filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split(" | ").collect())
}

fn check_golden<T: Message>(name: &str) {
    let mut pinned = BTreeSet::new();
    for line in golden().filter(|line| line[0] == name) {
        let message = T::from_text(line[2]);
        let (template, code, released) = message.parts();
        assert_eq!([code, &released], line[1..3]);
        assert_eq!(message.to_string(), line[line.len() - 1]);
        pinned.insert(template);
    }
    for message in T::every_variant(&mut Source::fixed()) {
        let is_pinned = pinned.contains(message.parts().0);
        assert!(is_pinned, "add {message:?} to testdata/messages.txt");
    }
}

#[test]
fn every_variant_has_its_released_text_and_code() {
    check_golden::<HealthReason>("HealthReason");
    check_golden::<Action>("Action");
    check_golden::<Cause>("Cause");
    check_golden::<RefusalReason>("RefusalReason");
    check_golden::<SettingHelp>("SettingHelp");
    check_golden::<FindingText>("FindingText");
}

fn check_round_trip<T: Message>(source: &mut Source) {
    for message in T::every_variant(source) {
        assert_eq!(T::from_text(&message.parts().2), message);
    }
}

#[test]
fn decoding_restores_every_variant_whatever_text_it_contains() {
    check_property(150, Source::hostile(), |mut source| {
        check_round_trip::<HealthReason>(&mut source);
        check_round_trip::<Action>(&mut source);
        check_round_trip::<Cause>(&mut source);
        check_round_trip::<RefusalReason>(&mut source);
        check_round_trip::<SettingHelp>(&mut source);
    });
    // Findings contain no text of users.
    check_property(100, Source::any(&["3.1#7", "a run"]), |mut source| {
        check_round_trip::<FindingText>(&mut source);
    });
}

#[test]
fn a_similar_text_is_not_decoded_and_is_displayed_unchanged() {
    for text in [
        "",
        "02 groups have no leader or no living majority",
        "+2 groups have no leader or no living majority",
        "2 groups have no leader or no living majority.",
        "99999999999999999999 groups have no leader or no living majority",
        "node 3 at a:1 is not heard",
        "the node n3 at a:1 is not heard",
        "regions without a leader: g1 and 0 more",
    ] {
        let reason = HealthReason::decode(text);
        assert_eq!(reason, HealthReason::Other(text.into()));
        assert_eq!((reason.code(), reason.to_string()), ("other", text.into()));
    }
    let two_nodes = "n1 may still receive shards: run `polyfs node drain n2 --wait` first";
    assert_eq!(RefusalReason::decode(two_nodes).code(), "other");
    assert_eq!(Action::decode("the new limit is set to 3").code(), "other");
}

#[test]
fn fields_are_never_reworded() {
    assert_eq!(
        HealthReason::decode("node n3 at living majority is not heard").to_string(),
        "node n3 at living majority is unreachable"
    );
}

#[test]
fn a_finding_in_a_snapshot_is_displayed_like_any_other() {
    let inner = Finding::Forgotten { ino: Ino(7) };
    let outer = Finding::SnapshotDamaged {
        volume: VolumeId(2),
        name: "monday".into(),
        what: inner.released_text(),
    };
    let start = format!("snapshot monday of volume v2: {:?} has no name and", Ino(7));
    assert_eq!(
        outer.released_text(),
        format!("{start} nobody waits for its end")
    );
    assert_eq!(outer.to_string(), format!("{start} no orphan record"));
}
