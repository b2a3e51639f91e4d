//! Pins the released texts, and checks that decoding is their exact inverse.

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::string::{String, ToString};
use std::vec::Vec;
use std::{format, vec};

use super::*;
use crate::finding::Finding;
use crate::ids::{ClusterId, GroupId, NodeId, VolumeId};
use crate::level::Level;
use crate::place::Ino;

const SEEDS: u64 = 100;

/// What all enums of messages have in common.
pub(super) trait Message: Debug + Display + PartialEq + Sized {
    fn every_variant(source: &mut Source) -> Vec<Self>;
    fn from_text(text: &str) -> Self;
    /// The template, the code and the released text.
    fn parts(&self) -> (&'static str, &'static str, String);
}

/// Draws field values from a seed.
pub(super) struct Source {
    state: u64,
    /// The pieces of which texts are made.
    pieces: Vec<&'static str>,
}

impl Source {
    fn new(seed: u64, pieces: Vec<&'static str>) -> Self {
        Self {
            state: seed,
            pieces,
        }
    }

    /// Its texts imitate other messages, in whole and in part.
    fn hostile(seed: u64) -> Self {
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
        Self::new(seed, texts.chain(tails).chain(special).collect())
    }

    fn below(&mut self, limit: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(self.state >> 33).unwrap() % limit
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
    String: |source| (0..=source.below(3)).map(|_| {
        let index = source.below(source.pieces.len());
        source.pieces[index]
    }).collect();
}

impl<T: Sample> Sample for List<T> {
    fn sample(source: &mut Source) -> Self {
        let items = (0..=source.below(5)).map(|_| T::sample(source));
        Self::abridged(items.collect(), 3)
    }
}

fn golden() -> impl Iterator<Item = Vec<&'static str>> + Clone {
    let lines = include_str!("../../testdata/messages.txt").lines();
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
    for message in T::every_variant(&mut Source::hostile(0)) {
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

fn check_round_trip<T: Message>(source: &mut Source, seed: u64) {
    for message in T::every_variant(source) {
        assert_eq!(T::from_text(&message.parts().2), message, "seed {seed}");
    }
}

#[test]
fn decoding_restores_every_variant_whatever_text_it_contains() {
    for seed in 0..SEEDS {
        let source = &mut Source::hostile(seed);
        check_round_trip::<HealthReason>(source, seed);
        check_round_trip::<Action>(source, seed);
        check_round_trip::<Cause>(source, seed);
        check_round_trip::<RefusalReason>(source, seed);
        check_round_trip::<SettingHelp>(source, seed);
        // Findings contain no text of users.
        check_round_trip::<FindingText>(&mut Source::new(seed, vec!["3.1#7", "a run"]), seed);
    }
}

#[test]
fn a_refusal_is_split_into_its_reasons() {
    for seed in 0..SEEDS {
        let source = &mut Source::hostile(seed);
        let all = RefusalReason::every_variant(source);
        let reasons = (0..=source.below(4)).map(|_| all[source.below(all.len())].clone());
        let mut refusal = AdminRefusal(reasons.collect());
        let unknown = RefusalReason::Other("a new reason; with advice".into());
        refusal.0.insert(source.below(refusal.0.len()), unknown);
        assert_eq!(
            AdminRefusal::decode(&refusal.released_text()),
            refusal,
            "seed {seed}"
        );
        let text = String::sample(source);
        assert_eq!(
            AdminRefusal::decode(&text).released_text(),
            text,
            "seed {seed}"
        );
    }
    let refusal = AdminRefusal::decode("n1 is the only node; --force does it all the same");
    assert_eq!(
        refusal.to_string(),
        "n1 is the only node; use --force to proceed anyway"
    );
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
