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
const MANAGERS: [&str; 5] = ["crio", "dockerd", "kubelet", "systemd", "umount"];
/// These also run under longer names, such as `containerd-shim`.
const MANAGER_PREFIXES: [&str; 5] = ["containerd", "fusermount", "k3s", "polyfs", "runc"];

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
        let has_prefix = MANAGER_PREFIXES.iter().any(|it| name.starts_with(it));
        (has_prefix || MANAGERS.contains(&name)).then_some(Self::Manager)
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
            ("dfu-util", None),
            ("systemd-journal", None),
            ("postgres", None),
        ] {
            assert_eq!(HostTool::named(name), expected, "{name}");
        }
        assert_eq!(HostTool::of(std::process::id()), None);
    }
}
