//! The settings of a mirror, and the key that identifies it in the cluster.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use polyfs_connect::cluster::ClusterAddress;
use polyfs_master::mirrors::MirrorKey;
use polyfs_remotes::Target;

/// What `polyfs mirror` synchronises, and how.
#[derive(Debug)]
pub struct MirrorConfig {
    /// Where to look for the cluster.
    pub cluster: ClusterAddress,
    /// The name of the volume.
    pub volume: String,
    /// A directory or URL.
    pub target: OsString,
    /// Also copy the target's changes into the volume.
    pub two_way: bool,
    /// Exit after one round.
    pub once: bool,
    /// Only list what would change.
    pub dry_run: bool,
    /// Copy the target into the volume, once.
    pub restore: bool,
    /// In a restore, include the files that were moved to the target's trash within this time.
    pub undelete: Option<Duration>,
    /// Carry out deletions that affect more than half of the files.
    pub allow_mass_delete: bool,
    /// Discard the saved state first.
    pub reset: bool,
    /// Remove a stopped mirror's record and state, instead of running it.
    pub forget: bool,
    /// The directory for saved state, unless it is the default.
    pub state_dir: Option<PathBuf>,
    /// Print JSON instead of text.
    pub json: bool,
}

pub(crate) fn host_name() -> String {
    nix::unistd::gethostname()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// The same path on two machines names two mirrors.
pub(crate) fn key(options: &MirrorConfig, target: &Target) -> MirrorKey {
    MirrorKey {
        volume: options.volume.clone(),
        target: match target.directory() {
            Some(_) => format!("{}:{target}", host_name()),
            None => target.to_string(),
        },
    }
}
