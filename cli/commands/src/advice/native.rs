//! The fixes that differ between the packaged units and processes that the operator starts.

use polyfs_net::find::FindError;
use polyfs_runtime_tokio::LockError;

use super::{Fix, Remedy};
use crate::machine::package;

const RESTART: &str = "systemctl restart polyfs-node";

/// What starts the processes of a native installation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Launcher {
    /// The nodes differ, or are too old to report it.
    #[default]
    Unknown,
    Units,
    Operator,
}

impl Launcher {
    pub(super) fn local() -> Self {
        match package::is_configured() {
            true => Self::Units,
            false => Self::Operator,
        }
    }

    pub(super) fn fix(self, remedy: &Remedy) -> Fix {
        let (advice, command) = remedy.native();
        let changed = match self {
            Self::Unknown => None,
            Self::Units => with_units(remedy, &advice),
            Self::Operator => by_hand(remedy, &advice),
        };
        changed.map_or((advice, command), |(advice, command)| {
            (advice, command.into())
        })
    }
}

fn with_units(remedy: &Remedy, advice: &str) -> Option<(String, &'static str)> {
    let (more, command) = match remedy {
        Remedy::AddNode(_) | Remedy::AddMachine | Remedy::StartCluster => (
            "On a new machine, install the package, copy the secret, and write /etc/polyfs/node.env.",
            "systemctl enable --now polyfs-node",
        ),
        Remedy::AddSpace(_) => (
            "The flags belong in POLYFS_OPTIONS in /etc/polyfs/node.env.",
            RESTART,
        ),
        Remedy::MakeWitness => (
            "For a witness, add --witness to POLYFS_OPTIONS in /etc/polyfs/node.env.",
            RESTART,
        ),
        Remedy::SetZone(_) => (
            "Add --zone=NAME to POLYFS_OPTIONS in /etc/polyfs/node.env.",
            RESTART,
        ),
        Remedy::MoveData(_) => (
            "Set POLYFS_DATA in /etc/polyfs/node.env, and add it to the unit's ReadWritePaths:",
            "systemctl edit polyfs-node",
        ),
        Remedy::SeparateClusters => ("They are POLYFS_WAYPOINT in /etc/polyfs/node.env.", RESTART),
        Remedy::StartWaypoint(_) => (
            "The units' list is POLYFS_WAYPOINT in /etc/polyfs. On a waypoint's machine, one of these must run:",
            "systemctl status polyfs-node polyfs-waypoint",
        ),
        Remedy::UseClusterSecret => (
            "The units name theirs as POLYFS_SECRET_FILE in /etc/polyfs.",
            "polyfs doctor --secret-file FILE",
        ),
        Remedy::SalvageSetAside => (
            "On its machine:",
            "systemctl stop polyfs-node && polyfs salvage --set-aside --data DIR --to OUT; systemctl start polyfs-node",
        ),
        Remedy::Recover => (
            "On each:",
            "systemctl stop polyfs-node && polyfs recover --dry-run --data DIR",
        ),
        _ => return None,
    };
    Some((format!("{advice} {more}"), command))
}

fn by_hand(remedy: &Remedy, advice: &str) -> Option<(String, &'static str)> {
    let command = match remedy {
        Remedy::StartNodes | Remedy::StartNode(_) | Remedy::UpgradeNodes => {
            "polyfs node --data DIR ..."
        }
        Remedy::StopRestoredNode => "kill PID",
        Remedy::RestartMirror(_) => "polyfs mirror ...",
        Remedy::ReadLogs(_) => {
            return Some((
                format!("{advice} A node logs to its standard error."),
                "tail -n 50 LOG",
            ));
        }
        _ => return None,
    };
    Some((advice.into(), command))
}

/// The fix for an error on a host with the units, unless a [`Remedy`] gives it.
pub(super) fn hint_for_error(error: &anyhow::Error) -> Option<&'static str> {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(FindError::NobodyToAsk), _) => Some(
            "With sudo, admin commands use a valid POLYFS_WAYPOINT in /etc/polyfs/node.env or mount.env",
        ),
        (Some(FindError::Denied { .. }), _) => Some(
            "Only root's admin commands use the secret of the units in /etc/polyfs, and only with the waypoints named there",
        ),
        (_, Some(LockError::InUse(_))) => Some(STOP_NODE),
        _ => None,
    }
}

pub(super) const STOP_NODE: &str = "On this host, `systemctl stop polyfs-node` stops the node";
