//! The commands that fix a problem on Kubernetes.

use polyfs_schema::escape::quoted;

use super::{Fix, Job, Remedy, host_command, rescue_files};

pub(super) fn logs(namespace: &str, component: &str) -> String {
    let kubectl = format!("kubectl -n {}", quoted(namespace));
    format!("{kubectl} logs --prefix --tail 50 -l app.kubernetes.io/component={component}")
}

/// `dir` is the host directory. A command for one node runs on that node, and so needs no API server.
pub(super) fn fix(remedy: &Remedy, dir: &str, namespace: &str) -> Fix {
    let (polyfs, dir) = (host_command(dir), quoted(dir));
    let kubectl = format!("kubectl -n {}", quoted(namespace));
    let logs = |component| logs(namespace, component);
    let maintain = |verb| format!("{polyfs} kubernetes {verb}");
    let add_node = |lead: &str| {
        (
            format!(
                "{lead} Every Kubernetes node without the label polyfs/storage=false stores data:"
            ),
            "kubectl get nodes -L polyfs/storage".to_owned(),
        )
    };
    let upgrade = |more: &str| {
        (
            format!(
                "Give the agents the newest image; they upgrade one node at a time. With Helm, change image.tag instead.{more}"
            ),
            format!("{kubectl} set image ds/polyfs-agent agent=IMAGE"),
        )
    };
    let start = |more: &str| {
        (
            format!(
                "Start the machine and its kubelet, and open TCP ports 7790 and 7791.{more} There, this starts the node or shows why it fails:"
            ),
            maintain("start"),
        )
    };
    match remedy {
        Remedy::Fixed(advice, command) => (advice.clone(), command.clone()),
        Remedy::AddNode(lead) => add_node(lead),
        Remedy::AddMachine => add_node("Use at least three machines."),
        Remedy::AddSpace(lead) => add_node(&format!(
            "{lead} POLYFS_CAPACITY or lower POLYFS_HEADROOM in the ConfigMap polyfs-settings or the chart's settings, or add a node."
        )),
        Remedy::UpgradeNodes | Remedy::UpgradeThisHost => upgrade(""),
        Remedy::UpgradeMounts => upgrade(" A mount outside Kubernetes needs `polyfs reload MOUNTPOINT`."),
        Remedy::StartCluster => (
            "No node has formed the cluster yet. The agents' logs show what they wait for:".into(),
            logs("agent"),
        ),
        Remedy::StartNodes => start(""),
        Remedy::StartNode(more) => start(more),
        Remedy::StartWaypoint(_) => (
            "The pods polyfs-host run the waypoints. Start their machines, and open TCP port 7790. Their logs show any error:".into(),
            logs("host"),
        ),
        Remedy::StopRestoredNode => (
            "Stop the restored node on its machine. `polyfs kubernetes rejoin` then adds that as a new node.".into(),
            maintain("stop"),
        ),
        Remedy::ReadLogs(advice) => ((*advice).into(), logs("host")),
        Remedy::MakeWitness => (super::LARGER_DISK.into(), label_witness("NODE")),
        Remedy::SetZone(lead) => (
            format!("{lead} Label each Kubernetes node, and restart the agents:"),
            format!("kubectl label --overwrite node NODE topology.kubernetes.io/zone=NAME && {kubectl} rollout restart ds/polyfs-agent"),
        ),
        Remedy::MoveData(lead) => (
            format!("{lead} POLYFS_DATA or the node annotation polyfs/data chooses the disks. The default is on:"),
            format!("sudo df -hT {dir}"),
        ),
        Remedy::UseClusterSecret => (
            "This node's secret is not the cluster's. Put the current one into the Secret polyfs, and restart the agents:".into(),
            format!("{kubectl} rollout restart ds/polyfs-agent"),
        ),
        Remedy::SeparateClusters => (
            "Two clusters cannot be merged. Stop the nodes of the one to give up, wait a minute, and run `polyfs kubernetes rejoin` on their machines.".into(),
            maintain("stop"),
        ),
        Remedy::SalvageSetAside => (
            "On that node's machine, copy the files before you release them.".into(),
            format!("{} && {polyfs} salvage --set-aside --data {dir}/node --to OUT; {}", maintain("stop"), maintain("start")),
        ),
        Remedy::RescueFiles(volume) => rescue_files(&polyfs, volume),
        Remedy::Recover => (
            "Only if their disks are lost for good, run this on every surviving machine. It shows what would be lost, and asks.".into(),
            maintain("recover"),
        ),
        Remedy::RestartMirror(job) => (job.restart_mirror(), "kubectl rollout restart deployment/NAME".into()),
        Remedy::RetryBackup(job) => (job.retry_backup(&format!(": `{kubectl} logs deploy/polyfs-backup -c schedule`")), back_up(&kubectl, job)),
        Remedy::FirstBackup(job) => ("Add them to the schedule, or back each up:".into(), back_up(&kubectl, job)),
    }
}

pub(super) fn label_witness(node: &str) -> String {
    format!("kubectl label --overwrite node {node} polyfs/role=witness")
}

/// These are the names in kubernetes/examples/backup.yml. The agents have no passphrase or credentials.
fn back_up(kubectl: &str, job: &Job) -> String {
    let create = job.create_backup();
    format!("{kubectl} exec deploy/polyfs-backup -- {create} --passphrase-file /backup/passphrase")
}
