//! The arguments of `polyfs volume import`, `export` and `copy`.

use std::path::PathBuf;

use clap::{Arg, Args};

use crate::CommonOptions;
use crate::policy_flags::PolicyFlags;
use crate::volume_options::{self, Create};

#[derive(Args, Debug)]
#[command(mut_args = with_source_defaults)]
pub struct Import {
    #[command(flatten)]
    pub create: Create,
    /// A directory, a tar file (plain, gzip, zstd, xz or bzip2), or `-` for a tar stream on standard input.
    pub source: PathBuf,
}

/// The root's options default to those in the source, so their help differs from that of `volume create`.
fn with_source_defaults(flag: Arg) -> Arg {
    let help = match flag.get_long() {
        Some("uid") => "The numeric owner of the root directory [default: as in the source]",
        Some("gid") => "The numeric group of the root directory [default: as in the source]",
        Some("mode") => {
            "The permissions of the root directory, such as 750 [default: as in the source]"
        }
        _ => return flag,
    };
    flag.help(help)
}

/// `polyfs volume export`.
#[derive(Args, Debug)]
pub struct Export {
    /// The volume as it is now, or one of its snapshots.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = volume_options::any_source)]
    pub source: (String, Option<String>),
    /// A new or empty directory, a new file named *.tar, or `-` for a tar stream on standard output.
    #[arg(default_value = "-")]
    pub destination: PathBuf,
    /// Export only this file or directory, given from the volume's root. It keeps that path in the destination. May be
    /// repeated.
    #[arg(long, value_name = "PATH")]
    pub path: Vec<std::ffi::OsString>,
    #[command(flatten)]
    pub common: CommonOptions,
}

#[derive(Args, Debug)]
pub struct CopyVolume {
    /// The volume as it is now, or one of its snapshots.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = volume_options::any_source)]
    pub source: (String, Option<String>),
    /// The name of the copy [default: that of the volume, which is kept under another name].
    #[arg(value_name = "NEW", value_parser = volume_options::name)]
    pub name: Option<String>,
    /// Copy the volume while it is mounted, wait until you unmount it, and then replace it within seconds. Without this or
    /// NEW, a mounted volume is refused.
    #[arg(long, conflicts_with = "name")]
    pub live: bool,
    #[command(flatten)]
    pub common: CommonOptions,
    #[command(flatten)]
    pub policy: PolicyFlags,
}
