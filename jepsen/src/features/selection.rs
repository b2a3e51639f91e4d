//! The features of a run: drawn from its seed, or named on the command line.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

/// A feature of the cluster, or a kind of incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Feature {
    Volumes,
    Quotas,
    Tokens,
    Deferred,
    Snapshots,
    Clones,
    Restores,
    Sealing,
    DiskCache,
    Forwarding,
    Splits,
    Outages,
    Rollbacks,
    Recover,
    Pools,
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no variant is skipped");
        f.write_str(value.get_name())
    }
}

impl Feature {
    /// Why it cannot be used with this many nodes and this nemesis.
    fn obstacle(self, nodes: usize, nemesis: &str) -> Option<&'static str> {
        match (self, nemesis) {
            (Self::Sealing, _) if nodes < 4 => Some("it needs four nodes"),
            (Self::Forwarding | Self::Rollbacks | Self::Recover, _) if nodes < 3 => {
                Some("it needs three nodes")
            }
            (Self::Sealing, "join" | "loss") => {
                Some("this nemesis waits for full health while no node is free to take shards")
            }
            (Self::Rollbacks, "wipe") => Some("together they destroy two of three replicas"),
            _ => None,
        }
    }
}

/// The features of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Features(BTreeSet<Feature>);

impl Features {
    /// Each possible feature with a probability of one half.
    pub(super) fn draw(random: &mut ChaCha8Rng, nodes: usize, nemesis: &str) -> Self {
        let all = Feature::value_variants().iter().copied();
        let drawn = all.filter(|it| random.random() && it.obstacle(nodes, nemesis).is_none());
        Self::with_prerequisites(drawn.collect())
    }

    /// Fails if one of them is impossible.
    pub(super) fn named(features: &[Feature], nodes: usize, nemesis: &str) -> Result<Self> {
        for feature in features {
            let obstacle = feature.obstacle(nodes, nemesis);
            ensure!(
                obstacle.is_none(),
                "cannot use {feature} with {nodes} nodes under `{nemesis}`: {}",
                obstacle.unwrap_or_default()
            );
        }
        Ok(Self::with_prerequisites(features.iter().copied().collect()))
    }

    fn with_prerequisites(mut features: BTreeSet<Feature>) -> Self {
        if features.contains(&Feature::Clones) || features.contains(&Feature::Restores) {
            features.insert(Feature::Snapshots);
        }
        if features.contains(&Feature::Pools) {
            features.insert(Feature::Volumes);
        }
        Self(features)
    }

    pub(super) fn insert(&mut self, feature: Feature) {
        self.0.insert(feature);
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }
}

/// As `--features` takes them.
impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.0.iter().map(Feature::to_string).collect();
        f.write_str(&names.join(","))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn draws(nodes: usize, nemesis: &str) -> Vec<Features> {
        let draw = |seed| Features::draw(&mut ChaCha8Rng::seed_from_u64(seed), nodes, nemesis);
        (0..100).map(draw).collect()
    }

    #[test]
    fn seeds_cover_every_pair_of_features_and_the_absence_of_each() {
        let draws = draws(5, "mixed");
        for &one in Feature::value_variants() {
            assert!(draws.iter().any(|it| !it.has(one)), "{one}");
            for &other in Feature::value_variants() {
                assert!(draws.iter().any(|it| it.has(one) && it.has(other)));
            }
        }
        let lacks_source = |it: &Features| it.has(Feature::Clones) && !it.has(Feature::Snapshots);
        assert!(!draws.iter().any(lacks_source));
    }

    #[test]
    fn an_impossible_feature_is_not_drawn_and_cannot_be_named() {
        assert!(!draws(3, "kill").iter().any(|it| it.has(Feature::Sealing)));
        assert!(!draws(5, "wipe").iter().any(|it| it.has(Feature::Rollbacks)));
        let error = Features::named(&[Feature::Sealing], 3, "kill").unwrap_err();
        assert!(error.to_string().contains("four nodes"), "{error}");
    }
}
