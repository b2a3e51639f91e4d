//! Recognises the programs that administer a host. They touch every mount in turn, so one outage would hang them for all.

use crate::process::proc_files::pid_and_name;

/// A program whose calls do not wait out an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostTool {
    /// It only looks at mounts, so a failure undoes nothing.
    Monitor,
    /// A container engine, the service manager, or a command of PolyFS.
    Manager,
}

const MONITORS: [&str; 3] = ["df", "findmnt", "mountpoint"];
/// Whole names, which the kernel cuts to 15 bytes. A prefix would also match applications.
const MANAGERS: [&str; 18] = [
    "containerd",
    "containerd-shim",
    "crio",
    "dockerd",
    "fusermount",
    "fusermount3",
    "k3s",
    "k3s-agent",
    "k3s-server",
    "kubelet",
    "polyfs",
    "polyfs-worker",
    "runc",
    "runc:[0:PARENT]",
    "runc:[1:CHILD]",
    "runc:[2:INIT]",
    "systemd",
    "umount",
];

impl HostTool {
    /// The tool that a thread belongs to. This mount's own threads belong to none.
    pub(crate) fn of(tid: u32) -> Option<Self> {
        let (pid, _) = pid_and_name(tid).filter(|(pid, _)| *pid != std::process::id())?;
        Self::named(&pid_and_name(pid)?.1)
    }

    fn named(name: &str) -> Option<Self> {
        if MONITORS.contains(&name) {
            return Some(Self::Monitor);
        }
        MANAGERS.contains(&name).then_some(Self::Manager)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applications_are_no_host_tools() {
        for (name, expected) in [
            ("df", Some(HostTool::Monitor)),
            ("dockerd", Some(HostTool::Manager)),
            ("runc:[2:INIT]", Some(HostTool::Manager)),
            ("containerd-shim", Some(HostTool::Manager)),
            ("dfu-util", None),
            ("runcron", None),
            ("polyfs-dump.sh", None),
            ("systemd-journal", None),
            ("postgres", None),
        ] {
            assert_eq!(HostTool::named(name), expected, "{name}");
        }
        assert_eq!(HostTool::of(std::process::id()), None);
    }
}
