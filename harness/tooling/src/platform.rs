//! The architecture that packages are made for, and how this machine handles its programs.

use std::path::{Path, PathBuf};
use std::process::Command;

const EMULATOR: &str = "qemu-aarch64-static";

#[derive(Debug, PartialEq, Eq)]
pub enum Platform {
    Native,
    /// arm64 on another machine. The directory holds Debian's arm64 packages, unpacked.
    Arm64 {
        sysroot: PathBuf,
    },
}

impl Platform {
    /// As Rust and `uname -m` name it.
    pub const fn architecture(&self) -> &'static str {
        match self {
            Self::Native => std::env::consts::ARCH,
            Self::Arm64 { .. } => "aarch64",
        }
    }

    /// The name of one of the binutils.
    pub fn tool(&self, name: &str) -> String {
        match self {
            Self::Native => name.into(),
            Self::Arm64 { .. } => format!("aarch64-linux-gnu-{name}"),
        }
    }

    /// Runs a program of the platform.
    pub fn command(&self, program: &Path) -> Command {
        let Self::Arm64 { sysroot } = self else {
            return Command::new(program);
        };
        let mut command = Command::new(EMULATOR);
        command.arg("-L").arg(sysroot).arg(program);
        command
    }

    /// Sets the variables of docker/rootfs.sh.
    pub fn configure_rootfs(&self, command: &mut Command) {
        if let Self::Arm64 { sysroot } = self {
            command.env("SYSROOT", sysroot).env("EMULATOR", EMULATOR);
            command.env("STRIP", self.tool("strip"));
        }
    }
}
