//! Checks of constructed clusters.

use std::time::Duration;

use polyfs_access::diagnosis::Response;
use polyfs_access::status::{ClusterView, Headless};
use polyfs_master::tolerance::{RunningNode, Tolerance};
use polyfs_net::find::FindError;
use polyfs_schema::diagnosis::{Diagnosis, Quorum};
use polyfs_schema::host::*;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId, VolumeId};
use polyfs_schema::level::Levels;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::schedule::Interval;
use polyfs_schema::status::*;
use polyfs_schema::volume::backup::{BackupInfo, BackupKey, BackupRecord};
use serde_json::{Value, json};

use super::code::Code;
use crate::advice::command_tests::{assert_complete, typed_flags};
use crate::advice::{Advisor, Launcher, shell_word};
use crate::cluster::hosts::Hosts;
use crate::cluster::tolerance::summary;
use crate::secure::Survey;
use crate::status::facts::{Facts, Node};
use crate::status::observer::Document;
use crate::status::report::StatusReport;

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
    let mut facts = Facts::new(known, Hosts::default());
    for node in facts.nodes.iter_mut().filter(|it| it.is_up) {
        node.response = Some(Response {
            diagnosis: Some(Diagnosis::default()),
            ..Response::default()
        });
    }
    facts.tolerance = tolerance(&facts.nodes, groups);
    facts
}

/// Three nodes without a master, of which the first `reachable` respond.
fn headless(reachable: usize) -> Facts {
    let all = Vec::from_iter(
        (1..)
            .zip(["a", "b", "c"])
            .map(|(id, host)| (NodeId(id), format!("{host}:{id}"))),
    );
    let left = Headless {
        cluster: ClusterId(1),
        reachable: all[..reachable].iter().cloned().collect(),
        unreachable: all[reachable..].iter().cloned().collect(),
        nobody_at: Vec::new(),
        unled: [GroupId(3)].into(),
    };
    facts(ClusterView::Headless(left), &[])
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

fn problems(facts: &Facts) -> String {
    json!(super::list(facts)).to_string()
}

/// The JSON and the text of `polyfs status`.
fn status(facts: &Facts) -> (Value, String) {
    let report = StatusReport::new(facts);
    (json!(report), crate::status::to_text(facts, &report))
}

fn swarm_host(name: &str) -> HostReport {
    HostReport {
        name: name.into(),
        installation: Installation::Swarm {
            dir: "/d".into(),
            service: "fs_agent".into(),
        },
        orchestrator_id: Some(name.into()),
        ..HostReport::default()
    }
}

fn named_hosts() -> Vec<(Reporter, HostReport)> {
    let names = (1..).zip(["one", "two", "three"]);
    names
        .map(|(id, name)| (Reporter::Node(NodeId(id)), swarm_host(name)))
        .collect()
}

fn with_agents(agents: Vec<HostReport>) -> (Value, String) {
    let reports = agents
        .into_iter()
        .map(|it| (Reporter::Agent(it.name.clone()), it));
    let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
    (facts.hosts, facts.security) = (
        Hosts::new(reports.collect(), Advisor::default()),
        Survey::without_secret(),
    );
    status(&facts)
}

#[test]
fn the_manual_lists_every_code() {
    let manual = include_str!("../../../../docs/reference/codes.md");
    for code in Code::NAMES {
        assert!(manual.contains(&format!("`{code}`")), "{code}");
    }
}

#[test]
fn the_host_of_a_volume_with_one_replica_must_stay_up() {
    let mut tolerance = cluster("abc", "   ", &[&[1, 2, 3]]).tolerance;
    tolerance.add_unreplicated("tmp".into(), &[NodeId(2)].into());
    let expected = "One machine may fail now, but not b. Volumes with one replica need their hosts to stay up: tmp (b).";
    assert_eq!(summary(&tolerance), expected);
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
fn zones_do_not_pass_while_a_node_of_a_shared_machine_is_down() {
    let mut facts = cluster("abb", "xyz", &[]);
    facts.nodes[2].response = None;
    facts.tolerance = tolerance(&facts.nodes, &[&[1, 2, 3]]);
    let found = super::examine(&facts).into_iter();
    let zones = found.filter(|it| it.check == super::Check::Zones);
    let zones = Vec::from_iter(zones.map(|it| (it.severity.name(), it.message)));
    assert_eq!(zones, [("skipped", "n3: unreachable".into())]);
}

#[test]
fn the_advice_for_a_node_has_its_own_command_and_name() {
    let mut reports = named_hosts();
    reports[1].1.installation = Installation::Native;
    reports[1].1.problems.push(HostProblem::StartCommand {
        dir: "/my disk".into(),
        variables: [("POLYFS_TAGS", "a b"), ("LD_PRELOAD", "x")]
            .map(|(name, value)| (name.into(), value.into()))
            .into(),
        arguments: ["node", "--data", "$(d)"].map(Into::into).into(),
    });
    let mut facts = headless(1);
    facts.hosts = Hosts::new(reports, Advisor::default());
    facts
        .reasons
        .extend([2, 3].map(|id| HealthReason::SmallDisk {
            node: NodeId(id),
            address: String::new(),
            mebibytes: 1,
            others: 9,
        }));
    let all = super::list(&facts);
    let commands = |code| {
        let found = all.iter().filter(|it| it.code == code && it.runnable);
        Vec::from_iter(found.map(|it| it.command.as_str()))
    };
    let start = "cd '/my disk' && POLYFS_TAGS='a b' polyfs node --data '$(d)'";
    assert_eq!(commands("master_unreachable"), [start]);
    assert_eq!(
        commands("node_unreachable"),
        [start, "sudo /d/polyfs docker start"]
    );
    assert_eq!(
        commands("small_disk"),
        [
            &format!("{start} --witness"),
            "docker node update --label-add polyfs.role=witness three"
        ]
    );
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
fn the_console_keeps_what_only_the_master_knew() {
    let mut healthy = cluster("abc", "xyz", &[&[1, 2, 3]]);
    healthy.backups.0 = Some(vec![backup(0, None)]);
    let first = Document::new(&healthy, None);

    // A new master has had no heartbeat from the old one.
    let mut report = healthy.master().unwrap().clone();
    let old = &mut report.nodes[0];
    (old.state, old.version, old.used_bytes) = (NodeState::Silent, String::new(), 0);
    let second = Document::new(&facts(ClusterView::Cluster(report), &[]), Some(&first));
    assert_eq!(json!(second)["nodes"][0]["used_bytes"], 5);

    let json = json!(Document::new(&headless(1), Some(&second)));
    assert_eq!(
        [&json["nodes"][1]["zone"], &json["nodes"][1]["state"]],
        ["y", "silent"]
    );
    assert_eq!(json["backups"][0]["volume"], "db");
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
fn every_reason_names_hosts_and_agrees_with_its_number() {
    let lines = include_str!("../../../../core/schema/testdata/messages.txt").lines();
    let texts = lines.filter_map(|it| it.strip_prefix("HealthReason | ")?.split(" | ").nth(1));
    let mut facts = headless(2);
    facts.hosts = Hosts::new(named_hosts(), typed_flags(Launcher::Operator));
    facts.hosts.advisor.nodes = Installation::Native;
    let mut count = 0;
    for text in texts {
        facts.reasons = vec![HealthReason::decode(&text.replacen(
            "2 ",
            "1 ",
            usize::from(text.starts_with("2 ")),
        ))];
        let code = facts.reasons[0].code();
        for problem in super::list(&facts).iter().filter(|it| it.code == code) {
            let sentence = problem.message.split('`').next().unwrap();
            // These two name a node that is gone, and nodes in a text.
            let has_id = [" n1", " n2", " n3"].iter().any(|it| sentence.contains(it));
            assert!(
                !has_id || ["node_replaced", "slow_uplinks"].contains(&code),
                "{sentence}"
            );
            for plural in ["1 groups", "1 sealed blocks", "1 replicas", "1 regions"] {
                assert!(!sentence.contains(plural), "{sentence}");
            }
            let texts = [&problem.message, &problem.fix, &problem.command];
            for text in texts.into_iter().filter(|it| !it.contains("/d/polyfs")) {
                assert_complete(text);
            }
            assert!(
                !problem.command.starts_with("polyfs events")
                    || ["often_away", "slow_uplinks"].contains(&code),
                "{code} has no fix"
            );
            count += 1;
        }
    }
    assert!(count > 50, "{count}");
}

#[test]
fn a_problem_is_chosen_by_the_reason_and_not_by_the_text_in_it() {
    let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
    let full =
        "the disk of node n2 at is not heard:2 is full, or nearly so: delete files or add nodes";
    let lost = "the only replica of the data of a, b is unavailable on n2: bring it back, or if it is lost, run `polyfs volume remove` for each; other volumes are not affected";
    facts.reasons = ["the moon is full", full, lost]
        .map(HealthReason::decode)
        .into();
    let found = super::list(&facts).into_iter();
    let found = found.map(|it| {
        format!(
            "{} {}, {}: {}",
            it.severity.name(),
            it.code,
            it.subject,
            it.command
        )
    });
    assert_eq!(
        Vec::from_iter(found),
        [
            "error disk_full, node n2: polyfs node --data DIR --listen ADDR --waypoint WAYPOINT",
            "error sole_replica_unavailable, volume a: polyfs mount MOUNTPOINT --volume a --stale --daemon",
            "error sole_replica_unavailable, volume b: polyfs mount MOUNTPOINT --volume b --stale --daemon",
            "warning other, cluster: polyfs events",
        ]
    );
    for name in ["", "-f", "a b", "$(a)", "a\nb"] {
        assert_eq!(shell_word(name, "NAME"), "NAME");
    }
}

fn backup(age_seconds: u64, interval: Option<u32>) -> BackupInfo {
    BackupInfo {
        key: BackupKey {
            volume: VolumeId(2),
            target: "s3://bucket/".into(),
        },
        volume: "db".into(),
        record: BackupRecord {
            interval: interval.map(Interval),
            ..BackupRecord::default()
        },
        age_seconds: Some(age_seconds),
    }
}

#[test]
fn a_backup_is_late_after_two_periods_or_a_day() {
    for (age, interval, state, warning) in [
        (7200, Some(3600), "scheduled", None),
        (9000, Some(3600), "overdue", Some("2 h")),
        (86_400, None, "unscheduled", None),
        (90 * 86_400, None, "unscheduled", Some("90 days")),
    ] {
        let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
        facts.backups.0 = Some(vec![backup(age, interval)]);
        let warning =
            warning.map(|age| format!("the last backup of db on s3://bucket/ is {age} old"));
        let json = status(&facts).0;
        assert_eq!(json["backups"][0]["state"], state);
        assert_eq!(json["warnings"], json!(Vec::from_iter(warning)));
    }
}

#[test]
fn a_mistyped_target_is_one_problem_that_one_command_forgets() {
    let failed = |name: &str| {
        let mut info = backup(0, Some(3600));
        (info.volume, info.age_seconds) = (name.into(), None);
        info.record.error = Some("no such bucket".into());
        info
    };
    let mut facts = cluster("abc", "xyz", &[&[1, 2, 3]]);
    facts.hosts.advisor.waypoints = "w:1".into();
    for (others, forgotten) in [(vec![], ""), (vec![backup(0, None)], "a ")] {
        facts.backups.0 = Some([vec![failed("a"), failed("b")], others].concat());
        let [problem] = &super::list(&facts)[..] else {
            panic!("{}", problems(&facts));
        };
        let message = "the first backup of a, b on s3://bucket/ failed: no such bucket";
        let forget = format!("`polyfs backup forget {forgotten}s3://bucket/ --waypoint w:1`");
        assert_eq!(problem.message, message);
        assert!(problem.fix.contains(&forget), "{}", problem.fix);
    }
}

#[test]
fn lost_writes_a_filling_node_and_dead_waypoints_are_problems_of_a_healthy_cluster() {
    let mut report = cluster("abc", "xyz", &[]).master().unwrap().clone();
    (report.nodes[1].used_bytes, report.nodes[1].capacity_bytes) = (92, 100);
    let mut facts = facts(ClusterView::Cluster(report), &[&[1, 2, 3]]);
    facts.mounts.0 = Some(crate::status::mounts::tests::sample());
    facts.waypoints = vec![("w:1".into(), Err("refused".into()))];
    let (json, text) = status(&facts);
    assert_eq!(json["health"], "ok");
    assert_eq!(
        json["warning_codes"],
        json!(["waypoint_unreachable", "node_nearly_full", "writes_lost"])
    );
    for part in [
        "error: new mounts and commands fail",
        "n2 has only 8 B",
        r"db were lost 2 min ago at a:/m\x1b",
    ] {
        assert!(text.contains(part), "{text}");
    }
    facts.waypoints.push(("w:2".into(), Ok(Default::default())));
    assert!(
        status(&facts)
            .1
            .contains("warning: waypoint w:1 is unreachable")
    );
}

#[test]
fn a_swarm_gets_its_own_commands_and_the_names_of_its_dead_hosts() {
    let mut facts = headless(1);
    facts.hosts = Hosts::new(named_hosts(), Advisor::default());
    let (json, text) = status(&facts);
    for expected in [
        "files cannot be read or written: this machine reaches 1 of 3 nodes",
        "node two (n2) at b:2 is unreachable",
        "sudo /d/polyfs docker start",
        "sudo /d/polyfs docker recover",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!text.contains("systemctl"), "{text}");
    assert_eq!(
        [&json["health"], &json["nodes"][2]["host"]],
        ["unavailable", "three"]
    );
    assert_eq!(
        json["codes"],
        json!([
            "master_unreachable",
            "nodes_unreachable",
            "leaderless_regions",
            "recovery_hint"
        ])
    );
    assert!(
        json["why"][0]
            .to_string()
            .contains("no master answers: 1 of 3"),
        "{json}"
    );
    assert!(
        json["hints"][0].is_null() && json["hints"][3].to_string().contains("docker recover"),
        "{json}"
    );
}

#[test]
fn a_missing_cluster_has_the_commands_of_the_installation() {
    let installation = Installation::Kubernetes {
        dir: "/d".into(),
        namespace: "polyfs".into(),
    };
    let advisor = Advisor {
        local: installation.clone(),
        nodes: installation,
        ..Advisor::default()
    };
    let error = FindError::NoCluster(vec!["w".into()]);
    let json = status(&Facts::of_error(
        error.clone(),
        Hosts::new(Vec::new(), advisor),
    ))
    .0;
    assert_eq!(json["why"], json!(["the waypoints w know of no cluster"]));
    assert!(json["hints"][0].to_string().contains("kubectl"), "{json}");
    let json = status(&Facts::of_error(error.clone(), Hosts::default())).0;
    assert_eq!(json["why"], json!([error.to_string()]));
    assert_eq!(
        [&json["hints"], &json["cluster_id"]],
        [&json!([null]), &Value::Null]
    );
}

#[test]
fn a_dead_waypoint_is_not_reported_as_an_outage() {
    let is_outage = |error| {
        let facts = Facts::of_error(error, Hosts::local());
        super::health::headline(&facts).starts_with("Files cannot be read")
    };
    assert!(!is_outage(FindError::NoWaypoint(Vec::new())));
    assert!(is_outage(FindError::Lost(ClusterId::default())));
}

#[test]
fn no_recovery_is_advised_while_all_nodes_respond() {
    let mut facts = headless(3);
    assert!(!facts.reasons.contains(&HealthReason::RecoveryHint));
    // An earlier master gives the hint with every lost quorum.
    facts.reasons.push(HealthReason::RecoveryHint);
    let found = problems(&facts);
    assert!(found.contains("All nodes respond"), "{found}");
    assert!(!found.contains("recover"), "{found}");
}

fn manager(name: &str, missing: &[&str]) -> HostReport {
    let missing = missing.iter().map(|name| MissingAgent {
        orchestrator_id: (*name).into(),
        name: (*name).into(),
        cause: MissingAgentCause::Unschedulable,
    });
    HostReport {
        missing_agents: Some(missing.collect()),
        ..swarm_host(name)
    }
}

#[test]
fn every_shadowed_volume_is_named_with_its_host_and_command() {
    let host = |name| HostReport {
        problems: vec![
            HostProblem::ShadowedVolume("db".into()),
            HostProblem::StaleSecret,
        ],
        ..swarm_host(name)
    };
    let (json, text) = with_agents(vec![host("b"), host("a")]);
    assert_eq!(
        json["warning_codes"],
        json!([
            "no_secret",
            "shadowed_volume",
            "stale_secret",
            "shadowed_volume",
            "stale_secret"
        ])
    );
    assert_eq!(json["warnings"].as_array().unwrap().len(), 5);
    let command = "sudo /d/polyfs docker unshadow db";
    assert_eq!(
        json["host_problems"][2],
        json!({ "code": "shadowed_volume", "host": "b", "volume": "db", "command": command })
    );
    assert!(text.contains("volume db on a") && text.contains(command));
}

#[test]
fn a_host_lacks_an_agent_until_one_reports_from_there() {
    let plain = HostReport {
        installation: Installation::Docker { dir: "/d".into() },
        ..swarm_host("plain")
    };
    let (json, _) = with_agents(vec![
        plain,
        swarm_host("stopped"),
        manager("dead", &["plain", "started", "stopped"]),
        swarm_host("started"),
        manager("alive", &["new", "plain", "stopped"]),
    ]);
    let problems = json["host_problems"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(problems.map(|it| &it["host"])),
        ["new", "stopped"]
    );
}

#[test]
fn a_failing_check_is_a_warning_with_its_error() {
    let mut host = swarm_host("a");
    host.problems.push(HostProblem::FailingCheck {
        check: "list".into(),
        error: "no leader".into(),
    });
    let (json, text) = with_agents(vec![host]);
    assert_eq!(json["host_problems"][0]["code"], "failing_check");
    assert!(
        text.contains("the agent on a cannot list: no leader"),
        "{text}"
    );
}
