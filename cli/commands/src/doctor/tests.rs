//! Checks of constructed clusters.

use std::time::Duration;

use polyfs_access::diagnosis::Response;
use polyfs_access::status::{ClusterView, Headless};
use polyfs_master::tolerance::{RunningNode, Tolerance};
use polyfs_schema::diagnosis::{Diagnosis, Quorum};
use polyfs_schema::host::{HostProblem, Reporter};
use polyfs_schema::ids::{ClusterId, NodeId};
use polyfs_schema::level::Levels;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::status::*;
use serde_json::json;

use super::facts::{Facts, Node};
use super::finding::{Severity, shell_word};
use super::host;
use crate::advice::Advisor;
use crate::cluster::hosts::Hosts;
use crate::cluster::hosts::tests::swarm_host;
use crate::cluster::tolerance::summary;
use crate::http::overview::Overview;
use crate::secure::SecurityWarning;
use crate::status::Observation;
use crate::status::backups::{BackupRow, BackupState};
use crate::status::mirrors::{MirrorRow, MirrorState};
use crate::volume::VolumeRow;

fn tolerance(nodes: &[Node], groups: &[&[u64]]) -> Tolerance {
    let running = nodes.iter().filter(|it| it.response.is_some());
    let running = running.map(|it| RunningNode::new(it.id, &it.address, &it.zone, it.diagnosis()));
    let quorums = groups.iter().map(|ids| Quorum {
        voters: ids.iter().copied().map(NodeId).collect(),
        needed: ids.len() / 2 + 1,
    });
    Tolerance::new(running.collect(), quorums.collect(), false)
}

fn facts(known: ClusterView, groups: &[&[u64]]) -> Facts {
    let mut nodes = Node::all(&known);
    for node in nodes.iter_mut().filter(|it| it.is_up) {
        node.response = Some(Response {
            diagnosis: Some(Diagnosis::default()),
            ..Response::default()
        });
    }
    let mut observed = Observation::new(known, Hosts::default());
    observed.tolerance = tolerance(&nodes, groups);
    Facts {
        status: observed.report(),
        known: observed.known,
        reasons: observed.reasons,
        security_warnings: Vec::new(),
        hosts: Hosts::default(),
        nodes,
        links: Default::default(),
        tolerance: observed.tolerance,
    }
}

/// A healthy cluster with one letter per node for its host and its zone.
fn cluster(hosts: &str, zones: &str, groups: &[&[u64]]) -> Facts {
    let nodes = (1..)
        .zip(hosts.chars().zip(zones.chars()))
        .map(|(id, (host, zone))| NodeLine {
            id: NodeId(id),
            address: format!("{host}:{id}"),
            zone: zone.to_string().trim().into(),
            state: NodeState::Alive,
            version: "1".into(),
            used_bytes: 5,
            capacity_bytes: 9,
            replicas: 1,
            leaders: 0,
        });
    let (master, newest) = (NodeId(1), Levels::BUILD.newest);
    let status = ClusterStatus {
        cluster_id: ClusterId(1),
        health: Verdict::Ok,
        why: Vec::new(),
        master,
        mrg: MrgStatus {
            members: Vec::new(),
            leader: master,
        },
        nodes: nodes.collect(),
        regions: RegionCounts::default(),
        moves: Vec::new(),
        level: LevelStatus {
            current: newest,
            newest,
            held_back_by: Vec::new(),
        },
    };
    facts(ClusterView::Cluster(status), groups)
}

fn set_reasons(facts: &mut Facts, texts: &[&str]) {
    let ClusterView::Cluster(status) = &mut facts.known else {
        panic!("the cluster has a master");
    };
    status.why = texts.iter().map(ToString::to_string).collect();
    facts.reasons = status.reasons();
}

fn problems(facts: &Facts) -> String {
    Overview::default().present(facts)["problems"].to_string()
}

#[test]
fn tolerance_follows_the_weakest_group_and_shared_machines() {
    let (three, five): (&[u64], &[u64]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
    for (hosts, groups, stopped, expected) in [
        ("abcde", &[five][..], 0, "Any 2 machines may fail now."),
        ("abcde", &[five, three], 0, "Any one machine may fail now."),
        ("aabcd", &[five], 0, "Any one machine may fail now."),
        (
            "abcde",
            &[five, three],
            1,
            "One machine may fail now, but not b, c.",
        ),
        (
            "aaa",
            &[three],
            0,
            "Any one node may fail now, but no whole machine.",
        ),
        ("abc", &[three], 1, "No machine may fail now."),
        ("abc", &[], 0, "No machine may fail now."),
    ] {
        let mut facts = cluster(hosts, "     ", groups);
        facts.nodes[..stopped]
            .iter_mut()
            .for_each(|it| it.response = None);
        assert_eq!(
            summary(&tolerance(&facts.nodes, groups)),
            expected,
            "{hosts} {groups:?}"
        );
    }
}

#[test]
fn risky_zones_are_named() {
    for (hosts, zones, expected) in [
        ("abc", "xyz", "[]"),
        ("abc", "   ", "[]"),
        ("abc", "xxy", "zone x (n1, n2)"),
        ("abc", "xy ", "missing on n3"),
        ("abc", "xXy", "X and x"),
        ("abb", "xyz", "n2, n3 share the machine b"),
    ] {
        let found = problems(&cluster(hosts, zones, &[&[1, 2, 3]]));
        assert!(found.contains(expected), "{zones}: {found}");
    }
}

#[test]
fn a_slow_response_is_not_clock_skew() {
    for (elapsed, expected) in [(0, "node n1 is 8.0 s ahead"), (8, "[]")] {
        let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
        let response = facts.nodes[0].response.as_mut().unwrap();
        response.diagnosis.as_mut().unwrap().clock.seconds = 8;
        response.elapsed = Duration::from_secs(elapsed);
        assert!(problems(&facts).contains(expected), "{}", problems(&facts));
    }
}

#[test]
fn the_overview_keeps_zones_and_leads_with_a_restart_without_a_quorum() {
    let mut overview = Overview::default();
    overview.present(&cluster("abc", "xyz", &[&[1, 2, 3]]));
    let left = Headless {
        cluster: ClusterId(1),
        reachable: [(NodeId(1), "a:1".into())].into(),
        unreachable: [(NodeId(2), "b:2".into()), (NodeId(3), "c:3".into())].into(),
        nobody_at: Vec::new(),
        unled: Default::default(),
    };
    let json = overview.present(&facts(ClusterView::Headless(left), &[]));
    assert_eq!(json["nodes"][1]["zone"], "y");
    assert_eq!(json["nodes"][1]["state"], "silent");
    assert_eq!(
        json["tolerance"]["nodes"],
        json!([{ "id": 1, "may_fail": false }])
    );
    assert_eq!(
        json["problems"][0]["command"],
        "systemctl start polyfs-node"
    );
}

#[test]
fn problems_of_the_status_get_commands() {
    let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
    set_reasons(
        &mut facts,
        &[
            "the disk of node n2 at b:2 keeps its log waiting: look at that disk",
            "a new reason",
            "the only replica of the data of tmp is unavailable on n2: bring it back, or if it is lost, run `polyfs volume remove` for each; other volumes are not affected",
        ],
    );
    facts.status.volumes = Some(vec![VolumeRow {
        name: "db".into(),
        state: "ready",
        files: Some(10),
        used_files: 9,
        ..VolumeRow::default()
    }]);
    facts.status.mirrors = Some(vec![MirrorRow {
        state: MirrorState::Unreachable,
        ..MirrorRow::default()
    }]);
    facts.status.backups = Some(vec![BackupRow {
        state: BackupState::Overdue,
        ..BackupRow::default()
    }]);
    for expected in [
        "node drain n2",
        "a new reason",
        "mount MOUNTPOINT --volume tmp --stale",
        "volume set db --files 20",
        "polyfs-mirror@",
        "polyfs backup create",
    ] {
        assert!(problems(&facts).contains(expected), "{expected}");
    }
    for name in ["", "-f", "a b", "$(a)", "a\nb"] {
        assert_eq!(shell_word(name, "NAME"), "NAME");
    }
}

#[test]
fn a_problem_is_chosen_by_the_reason_and_not_by_the_text_in_it() {
    let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
    let full =
        "the disk of node n2 at is not heard:2 is full, or nearly so: delete files or add nodes";
    set_reasons(&mut facts, &[full, "the moon is full"]);
    facts.security_warnings = vec![SecurityWarning::PlaintextPeers(vec!["rotation".into()])];
    let json = Overview::default().present(&facts);
    let problems = json["problems"].as_array().unwrap().iter();
    let found: Vec<_> = problems
        .map(|it| [&it["code"], &it["severity"], &it["command"]])
        .collect();
    assert_eq!(
        found,
        [
            [
                "disk_full",
                "error",
                "polyfs node --data DIR --listen ADDR --waypoint WAYPOINT"
            ],
            ["other", "warning", "polyfs events"],
            ["plaintext_peers", "warning", "polyfs secure"],
        ]
    );
}

#[test]
fn a_swarm_gets_its_own_commands_and_the_names_of_its_dead_hosts() {
    let left = Headless {
        cluster: ClusterId(1),
        reachable: [(NodeId(1), "a:1".into())].into(),
        unreachable: [(NodeId(2), "b:2".into()), (NodeId(3), "c:3".into())].into(),
        nobody_at: Vec::new(),
        unled: Default::default(),
    };
    let mut facts = facts(ClusterView::Headless(left), &[]);
    let nodes = [(1, "one"), (2, "two"), (3, "three")];
    let mut reports =
        Vec::from(nodes.map(|(id, name)| (Reporter::Node(NodeId(id)), swarm_host(name))));
    let mut agent = swarm_host("one");
    agent.problems = vec![HostProblem::ShadowedVolume("db".into())];
    reports.push((Reporter::Agent(String::new()), agent));
    facts.hosts = Hosts::new(reports, Advisor::default());
    let found = problems(&facts);
    for expected in [
        "node n2 at b:2 (two) is unreachable",
        "sudo /d/polyfs docker start",
        "sudo /d/polyfs docker recover",
        "sudo /d/polyfs docker unshadow db",
    ] {
        assert!(found.contains(expected), "{expected}: {found}");
    }
    assert!(!found.contains("systemctl"), "{found}");
    let observed = Observation::new(facts.known, facts.hosts);
    let (json, text) = (json!(observed.report()), observed.to_text());
    assert_eq!(json["nodes"][2]["host"], "three");
    assert!(text.contains("three") && text.contains("docker recover"));
}

#[test]
fn no_recovery_is_advised_while_all_nodes_respond() {
    let left = Headless {
        cluster: ClusterId(7),
        reachable: (1..=3).map(|id| (NodeId(id), format!("a:{id}"))).collect(),
        unreachable: Default::default(),
        nobody_at: Vec::new(),
        unled: Default::default(),
    };
    let mut facts = facts(ClusterView::Headless(left), &[]);
    assert!(!facts.reasons.contains(&HealthReason::RecoveryHint));
    // An earlier master gives the hint with every lost quorum.
    facts.reasons.push(HealthReason::RecoveryHint);
    let found = problems(&facts);
    assert!(found.contains("All nodes respond"), "{found}");
    assert!(!found.contains("recover"), "{found}");
}

#[test]
fn kernel_releases_are_compared_as_numbers() {
    for (release, expected) in [
        ("5.4.0-150-generic", Severity::Error),
        ("5.10.0-28-amd64", Severity::Ok),
        ("5.15.167.4-microsoft-standard-WSL2", Severity::Ok),
        ("10.0.1+rpt", Severity::Ok),
        ("", Severity::Skipped),
    ] {
        assert_eq!(
            host::kernel_release(release).severity,
            expected,
            "{release}"
        );
    }
}

#[test]
fn the_restrictions_of_mounts_without_root_are_named() {
    let root = tempfile::tempdir().unwrap();
    for (path, content, expected) in [
        ("proc/sys/kernel/yama/ptrace_scope", "0\n", [false, false]),
        (
            "sys/module/apparmor/parameters/enabled",
            "Y\n",
            [false, false],
        ),
        ("etc/apparmor.d/fusermount3", "", [true, false]),
        ("proc/sys/kernel/yama/ptrace_scope", "1\n", [true, true]),
    ] {
        let file = root.path().join(path);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, content).unwrap();
        let text = host::through_helper(root.path());
        assert_eq!(["AppArmor", "Yama"].map(|it| text.contains(it)), expected);
    }
}
