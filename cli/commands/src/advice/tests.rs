//! Tests of the advice for each kind of installation.

use polyfs_daemon::node::JoinError;

use super::*;

fn swarm() -> Installation {
    Installation::Swarm {
        dir: "/my disk/polyfs-docker".into(),
        service: "fs_agent".into(),
    }
}

fn advisor(local: Installation, nodes: Installation) -> Advisor {
    Advisor {
        local,
        nodes,
        ..Advisor::default()
    }
}

pub(super) fn all_remedies() -> Vec<Remedy> {
    vec![
        Remedy::AddNode(""),
        Remedy::AddMachine,
        Remedy::AddSpace(""),
        Remedy::StartCluster,
        Remedy::StartNodes,
        Remedy::StartNode(String::new()),
        Remedy::StartWaypoint(String::new()),
        Remedy::StopRestoredNode,
        Remedy::ReadLogs(""),
        Remedy::SetZone(""),
        Remedy::MakeWitness,
        Remedy::MoveData(""),
        Remedy::UpgradeNodes,
        Remedy::UpgradeMounts,
        Remedy::UpgradeThisHost,
        Remedy::UseClusterSecret,
        Remedy::SeparateClusters,
        Remedy::SalvageSetAside,
        Remedy::RescueFiles("db".into()),
        Remedy::Recover,
        Remedy::RestartMirror(job()),
        Remedy::RetryBackup(job()),
        Remedy::FirstBackup(job()),
    ]
}

fn job() -> Job {
    Job::new("h", "db", "h:/backups")
}

#[test]
fn known_values_are_filled_in_and_only_a_complete_command_is_runnable() {
    let advisor = Advisor {
        launcher: Launcher::Operator,
        waypoints: "w:1".into(),
        ..Advisor::default()
    };
    for (remedy, expected, runs) in [
        (
            Remedy::RetryBackup(job()),
            "polyfs backup create db /backups --waypoint w:1",
            true,
        ),
        (
            Remedy::StartWaypoint("w:1".into()),
            "polyfs waypoint --listen w:1",
            true,
        ),
        (
            Remedy::AddNode(""),
            "polyfs node --data DIR --listen ADDR --waypoint w:1",
            false,
        ),
        (Remedy::RestartMirror(job()), "polyfs mirror ...", false),
    ] {
        let command = advisor.fix(&remedy, None).1;
        assert_eq!((&*command, is_runnable(&command)), (expected, runs));
    }
    assert!(is_runnable("sudo kill -HUP $(pidof dockerd)"));
    for command in [
        "set image agent=IMAGE",
        "restart mirror@NAME",
        "restart deployment/NAME",
        "--to OUT; true",
    ] {
        assert!(!is_runnable(command), "{command}");
    }
}

#[test]
fn no_remedy_uses_the_tools_of_another_installation() {
    let all = all_remedies();
    for remedy in &all {
        let [units, by_hand] = [Launcher::Units, Launcher::Operator].map(|it| it.fix(remedy).1);
        assert!(
            !units.contains("polyfs node --") && !units.contains("--listen"),
            "{units}"
        );
        assert!(!by_hand.contains("ctl "), "{by_hand}");
    }
    let kubernetes = Installation::Kubernetes {
        dir: "/d".into(),
        namespace: "polyfs".into(),
    };
    for installation in [
        swarm(),
        Installation::Docker { dir: "/d".into() },
        kubernetes.clone(),
    ] {
        let is_docker = installation != kubernetes;
        let advisor = advisor(installation.clone(), installation);
        for remedy in &all {
            let hint = advisor.hint(remedy).unwrap();
            assert!(
                is_docker || !hint.to_lowercase().contains("docker"),
                "{hint}"
            );
            for native in [
                "systemctl",
                "journalctl",
                "polyfs node --",
                "--listen",
                " DIR",
            ] {
                assert!(!hint.contains(native), "{hint}");
            }
        }
    }
}

#[test]
fn a_command_suits_the_machine_that_it_runs_on() {
    let drain = Remedy::from(("", "polyfs node drain n1 && polyfs status"));
    let commands = |advisor: Advisor| {
        [&drain, &Remedy::UpgradeNodes].map(|remedy| advisor.fix(remedy, None).1)
    };
    let polyfs = "sudo '/my disk/polyfs-docker'/polyfs";
    assert_eq!(
        commands(advisor(swarm(), Installation::Native)),
        [
            &format!("{polyfs} node drain n1 && {polyfs} status"),
            "systemctl restart polyfs-node"
        ]
    );
    assert_eq!(
        commands(advisor(Installation::Native, swarm())),
        [
            "polyfs node drain n1 && polyfs status",
            "docker service update --image IMAGE fs_agent"
        ]
    );
}

#[test]
fn a_backup_on_kubernetes_runs_in_the_pod_that_has_the_credentials() {
    let installation = Installation::Kubernetes {
        dir: "/d".into(),
        namespace: "fs".into(),
    };
    let advisor = advisor(installation.clone(), installation);
    let (advice, command) = advisor.fix(&Remedy::RetryBackup(job()), None);
    assert!(advice.contains("kubectl -n fs logs deploy/polyfs-backup -c schedule"));
    assert_eq!(
        command,
        "kubectl -n fs exec deploy/polyfs-backup -- polyfs backup create db /backups --passphrase-file /backup/passphrase"
    );
}

#[test]
fn errors_get_a_hint_only_on_docker() {
    let on_swarm = advisor(swarm(), swarm());
    for (error, expected) in [
        (anyhow::Error::from(JoinError::Removed), "docker rejoin"),
        (FindError::NoWaypoint(Vec::new()).into(), "plugin.log"),
        (LockError::InUse("/d".into()).into(), "docker stop"),
    ] {
        let error = error.context("outer");
        assert!(on_swarm.hint_for_error(&error).unwrap().contains(expected));
        assert_eq!(Advisor::default().hint_for_error(&error), None);
    }
    let error = on_swarm.with_hint(FindError::NoCluster(vec!["w".into()]).into());
    let text = error.to_string();
    assert!(
        text.starts_with("the waypoints w know of no cluster. No node"),
        "{text}"
    );
    assert_eq!(on_swarm.hint_for_error(&anyhow::anyhow!("other")), None);
}

#[test]
fn a_missing_cluster_on_kubernetes_points_to_the_agents() {
    let installation = Installation::Kubernetes {
        dir: "/d".into(),
        namespace: "fs".into(),
    };
    let error = anyhow::Error::from(FindError::NoCluster(vec!["w".into()]));
    let text = advisor(installation.clone(), installation)
        .explain(&error)
        .unwrap();
    assert!(text.contains("kubectl -n fs logs"), "{text}");
    assert!(!text.contains("--waypoint"), "{text}");
    assert_eq!(Advisor::default().explain(&error), None);
}
