//! Decides which differences from the releases are acceptable, by the policy in `xtask/api.toml`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::difference::{Difference, Kind};

pub(super) const POLICY_FILE: &str = "xtask/api.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Policy {
    /// Enums that may get new variants at their end, though they are neither non-exhaustive nor serialised.
    growing: BTreeSet<String>,
    /// Functions that take a trait where they took one of its implementors. A test proves that the old calls compile.
    #[serde(default)]
    generalised: BTreeSet<String>,
    /// For each earlier release, the reason for each kind of difference that the latest release has from it.
    pub(super) released: BTreeMap<String, BTreeMap<Kind, String>>,
}

/// The differences of the working tree from one release.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// Variants appended to growing enums.
    pub(super) appended: Vec<Difference>,
    /// Signatures that accept more than they did.
    pub(super) generalised: Vec<Difference>,
    /// Differences that the latest release has too. Undoing them would break its users instead.
    pub(super) released: BTreeMap<Kind, Vec<Difference>>,
    pub(super) failures: Vec<String>,
}

impl Policy {
    /// Sorts the working tree's differences from `commit`, given those that the latest release has from it.
    pub(super) fn judge(
        &self,
        commit: &str,
        current: BTreeSet<Difference>,
        latest: &BTreeSet<Difference>,
    ) -> Verdict {
        // Details may differ: a further change of the same subject shows in the comparison with the latest release.
        let released: BTreeSet<_> = latest.iter().map(|it| (it.kind, &it.subject)).collect();
        let mut verdict = Verdict::default();
        for difference in current {
            if self.is_growth(&difference) {
                verdict.appended.push(difference);
            } else if self.is_generalised(&difference) {
                verdict.generalised.push(difference);
            } else if released.contains(&(difference.kind, &difference.subject)) {
                let same_kind = verdict.released.entry(difference.kind).or_default();
                same_kind.push(difference);
            } else {
                verdict.failures.push(difference.to_string());
            }
        }
        let explained = self
            .released
            .get(commit)
            .into_iter()
            .flat_map(|it| it.keys());
        let explained: BTreeSet<_> = explained.collect();
        let found: BTreeSet<_> = verdict.released.keys().collect();
        for kind in found.symmetric_difference(&explained) {
            let fix = if found.contains(kind) {
                "add"
            } else {
                "remove"
            };
            let failure = format!("{POLICY_FILE}: {fix} `{kind}` in [released.{commit}]");
            verdict.failures.push(failure);
        }
        verdict
    }

    fn is_generalised(&self, difference: &Difference) -> bool {
        matches!(
            difference.kind,
            Kind::SignatureChanged | Kind::GenericsChanged | Kind::BoundsChanged
        ) && self.generalised.contains(&difference.subject)
    }

    /// A variant that is inserted also moves the later ones, which is never acceptable.
    fn is_growth(&self, difference: &Difference) -> bool {
        let parent = difference.subject.rsplit_once("::").map(|it| it.0);
        match difference.kind {
            Kind::VariantAppended => true,
            Kind::VariantAdded => parent.is_some_and(|it| self.growing.contains(it)),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"growing = ["a::Listed"]
        generalised = ["a::f"]
        [released.old]
        field-added = "reason""#;

    fn judge(current: &[(Kind, &str)], latest: &[(Kind, &str)]) -> Verdict {
        let set = |list: &[(Kind, &str)]| {
            let differences = list.iter().map(|&(kind, subject)| Difference {
                kind,
                subject: subject.to_owned(),
                detail: String::new(),
            });
            differences.collect()
        };
        let policy: Policy = toml::from_str(POLICY).unwrap();
        policy.judge("old", set(current), &set(latest))
    }

    #[test]
    fn only_growth_and_released_differences_pass() {
        let released = (Kind::FieldAdded, "a::S.x");
        let current = [
            released,
            (Kind::FieldAdded, "a::S.y"),
            (Kind::VariantAppended, "a::Serialised::V"),
            (Kind::VariantAdded, "a::Listed::V"),
            (Kind::VariantAdded, "a::Closed::V"),
            (Kind::SignatureChanged, "a::f"),
            (Kind::PathRemoved, "a::f"),
        ];
        let verdict = judge(&current, &[released]);
        assert_eq!(verdict.appended.len(), 2);
        assert_eq!(verdict.generalised.len(), 1);
        assert_eq!(verdict.released[&Kind::FieldAdded].len(), 1);
        assert_eq!(
            verdict.failures,
            [
                "path-removed: a::f",
                "field-added: a::S.y",
                "variant-added: a::Closed::V"
            ]
        );
    }

    #[test]
    fn the_policy_explains_exactly_the_released_kinds() {
        let released = [(Kind::PathRemoved, "a::S")];
        assert_eq!(
            judge(&released, &released).failures,
            [
                "xtask/api.toml: add `path-removed` in [released.old]",
                "xtask/api.toml: remove `field-added` in [released.old]"
            ]
        );
    }
}
