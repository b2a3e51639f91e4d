//! Runs a Python script as the first process of new PID, mount and network namespaces, and reads its result.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;
use polyfs_tooling::platform::Platform;
use polyfs_tooling::{image, install, kubernetes, released};

use super::{Context, Measurement, packages, systemd};

/// What a script receives. `WORDS` are those after its name in the table.
#[derive(Clone, Copy)]
pub(super) enum Setup {
    /// `WORDS BINARY REPOSITORY`
    Host,
    /// Like `Host`. The script prints `result VALUE REMARKS`, with a value in this unit.
    Measured(&'static str),
    /// `BINARY TOOLS WORDS`, where `TOOLS` is the cache of `cargo xtask install`.
    Tools,
    /// `WORDS BINARY`
    Machines,
    /// `WORDS BINARY OLD_BINARY`
    Upgrade,
    /// `WORDS`, and the image as `polyfs.tar` in its working directory.
    Image,
    /// `DEB ROOT`, where `ROOT` is the root filesystem of a host with systemd.
    Systemd,
}

impl Setup {
    /// The working directory. Its name is short because sockets lie below it.
    fn directory(self) -> &'static str {
        match self {
            Self::Host | Self::Measured(_) | Self::Systemd => "host",
            Self::Tools => "mirror",
            Self::Machines | Self::Upgrade => "hosts",
            Self::Image => "d",
        }
    }

    /// `line` is a file in `scripts/` and its words, in which `{latest}` stands for the latest release.
    pub(super) fn run(self, context: &Context, line: &str, limit: Duration) -> Result<Measurement> {
        let line = line.replace("{latest}", released::LATEST);
        let mut words = line.split(' ');
        let file = words.next().context("the line names no script")?;
        let (binary, work) = (&context.binary, context.directory(self.directory())?);
        let mut command = process::command("unshare");
        command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
        command.args(["python3", "-B"]).arg(context.script(file));
        match self {
            Self::Host | Self::Measured(_) => command.args(words).args([binary, &context.root]),
            Self::Tools => command.args([binary, &install::cache()]).args(words),
            Self::Machines => command.args(words).arg(binary),
            Self::Upgrade => {
                let old = context.old_binary.as_ref();
                let old = old.context("no old binary was given")?;
                command.args(words).args([binary, old])
            }
            Self::Image => {
                let tar = work.join("polyfs.tar");
                image::build(&context.root, binary, &tar, &Platform::Native)?;
                command.env("POLYFS_CACHE", install::cache());
                command.env(kubernetes::VARIABLE, kubernetes::directory()?);
                command.args(words)
            }
            Self::Systemd => {
                command.arg(packages::packager(context).deb()?);
                command.arg(systemd::install(&context.root)?)
            }
        };
        let output = process::check(&line, command.current_dir(work), limit)?;
        let after = |prefix| output.lines().filter_map(move |it| it.strip_prefix(prefix));
        if let Self::Measured(unit) = self {
            let result = after("result ").find_map(|it| it.split_once(' '));
            let (value, remarks) = result.with_context(|| format!("{file} printed no result"))?;
            return Ok(Measurement::new(value.parse()?, unit, remarks));
        }
        let figures = Vec::from_iter(after("figure ")).join("; ");
        Ok(Measurement::count(after("ok ").count(), "checks", &figures))
    }
}
