//! Names the hosts that have a volume mounted. The master knows only their addresses.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::escape::escaped;
use polyfs_schema::host::Reporter;
use polyfs_schema::volume::VolumeInfo;

use super::services::Reports;
use crate::cluster::ClusterAccess;
use crate::metrics::Collected;

#[derive(Default)]
pub(crate) struct HostNames {
    /// The host name at each node's address.
    nodes: BTreeMap<String, String>,
    /// The volume and the host name in each mount's report, which has no address.
    mounts: Vec<(String, String)>,
}

impl HostNames {
    pub(crate) fn of_nodes(access: &ClusterAccess, reports: &Reports) -> Self {
        let (addresses, mut names) = (access.links().addresses(), Self::default());
        for (reporter, report) in reports {
            if let Reporter::Node(id) = reporter
                && let Some(address) = addresses.get(id).filter(|_| !report.name.is_empty())
                && let Some((host, _port)) = address.rsplit_once(':')
            {
                let host = host.trim_matches(['[', ']']);
                names.nodes.insert(host.into(), report.name.clone());
            }
        }
        names
    }

    /// Asks for the mounts' reports only if a volume is mounted on a host without a node.
    pub(super) async fn fetch(
        access: &ClusterAccess,
        reports: &Reports,
        volumes: &[VolumeInfo],
    ) -> Self {
        let mut names = Self::of_nodes(access, reports);
        let mut addresses = volumes.iter().flat_map(|it| &it.mounts);
        if addresses.any(|it| !names.nodes.contains_key(it)) {
            let all = Collected::fetch(access, None).await;
            let labels = all.labels().map(|it| (it.volume.clone(), it.host.clone()));
            names.mounts = labels.collect();
        }
        names
    }

    /// The addresses without a node stay, unless the mounts' reports account for all of them.
    pub(crate) fn of(&self, volume: &VolumeInfo) -> String {
        let addresses = volume.mounts.iter();
        let known = BTreeSet::from_iter(addresses.clone().filter_map(|it| self.nodes.get(it)));
        let unknown = BTreeSet::from_iter(addresses.filter(|it| !self.nodes.contains_key(*it)));
        let own = self.mounts.iter().filter(|it| it.0 == volume.record.name);
        let reported = BTreeSet::from_iter(own.map(|it| &it.1).filter(|it| !known.contains(it)));
        let others = match reported.len() == unknown.len() {
            true => reported,
            false => unknown,
        };
        Vec::from_iter(known.union(&others).map(|it| escaped(it).to_string())).join(", ")
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::volume::{Usage, VolumeRecord};

    use super::*;

    #[test]
    fn an_address_stays_only_if_its_name_is_uncertain() {
        let pair = |(first, second): (&str, &str)| (first.to_owned(), second.to_owned());
        let names = HostNames {
            nodes: [("10.0.0.1", "store")].map(pair).into(),
            mounts: [("db", "store"), ("db", "web\n"), ("other", "far")]
                .map(pair)
                .into(),
        };
        for (addresses, expected) in [
            ("", ""),
            ("10.0.0.1", "store"),
            ("10.0.0.1 10.0.0.8", r"store, web\n"),
            ("10.0.0.1 10.0.0.8 10.0.0.9", "10.0.0.8, 10.0.0.9, store"),
        ] {
            let volume = VolumeInfo {
                id: VolumeId(2),
                record: VolumeRecord::plain("db".into()),
                usage: Usage::default(),
                mounts: addresses.split_whitespace().map(Into::into).collect(),
            };
            assert_eq!(names.of(&volume), expected);
        }
    }
}
