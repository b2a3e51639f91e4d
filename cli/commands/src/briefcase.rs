//! `polyfs briefcase`: an encrypted copy of a tree on removable media (docs/guides/briefcase.md).

mod mount;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use indicatif::ProgressBar;
use polyfs_briefcase::{Briefcase, Folder, Peer};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::{container, output};
use polyfs_command_line::briefcase_options::{BriefcaseCommand, BriefcaseSync, Location};
use polyfs_mirror::{Options, TreePath};
use polyfs_mirror_runner::{Connection, Progress, summary};
use polyfs_schema::volume::identity::VolumeIdentity;

use crate::cluster;
use crate::terminal::passphrase;
use crate::terminal::reporter::Reporter;

/// Each sync first verifies this much content, so that damage shows up while a good copy is at hand.
const SCRUB_BYTES: u64 = 256 << 20;

/// Whether the command connects to a cluster.
pub(crate) fn connects(command: &BriefcaseCommand) -> bool {
    matches!(command, BriefcaseCommand::Sync(options) if options.volume.is_some())
}

pub(crate) fn run(command: &BriefcaseCommand) -> anyhow::Result<ExitCode> {
    // A core dump would leave the key on this machine.
    nix::sys::prctl::set_dumpable(false)?;
    destinations(command).try_for_each(container::require_persistent)?;
    let success = |()| ExitCode::SUCCESS;
    let (verb, location, result) = match command {
        BriefcaseCommand::Init(location) => ("create", location, init(location).map(success)),
        BriefcaseCommand::Sync(options) => ("sync", &options.location, sync(options)),
        BriefcaseCommand::Mount(options) => return mount::run(options).map(success),
        BriefcaseCommand::Verify {
            location,
            repair: false,
            format,
        } => (
            "verify",
            location,
            Reporter::run(*format, |it| verify(location, it)).map(success),
        ),
        BriefcaseCommand::Verify {
            location, format, ..
        } => (
            "repair",
            location,
            Reporter::run(*format, |it| repair(location, it)).map(success),
        ),
    };
    result.with_context(|| failure(verb, location))
}

/// The local directories in which the command stores files.
fn destinations(command: &BriefcaseCommand) -> impl Iterator<Item = &Path> {
    let (briefcase, directory) = match command {
        BriefcaseCommand::Init(location) => (Some(location), None),
        BriefcaseCommand::Sync(options) => (Some(&options.location), options.dir.as_deref()),
        BriefcaseCommand::Mount(options) if !options.read_only => (Some(&options.location), None),
        BriefcaseCommand::Mount(_) | BriefcaseCommand::Verify { .. } => (None, None),
    };
    briefcase
        .map(|it| it.path.as_path())
        .into_iter()
        .chain(directory)
}

fn failure(verb: &str, location: &Location) -> String {
    format!("cannot {verb} the briefcase {}", location.path.display())
}

fn init(location: &Location) -> anyhow::Result<()> {
    Folder::check_unused(&location.path)?;
    Briefcase::init(
        &location.path,
        &passphrase::choose(location.passphrase_file.as_deref())?.into(),
    )?;
    output::print(&format!(
        "created the briefcase {}",
        location.path.display()
    ))
}

fn open(location: &Location, writable: bool) -> anyhow::Result<Briefcase> {
    let folder = Folder::lock(&location.path, writable)?;
    Ok(Briefcase::open(
        folder,
        &passphrase::obtain(location.passphrase_file.as_deref())?.into(),
    )?)
}

fn sync(options: &BriefcaseSync) -> anyhow::Result<ExitCode> {
    let dry_run = options.dry_run;
    if let Some(dir) = &options.dir {
        check_disjoint(&options.location.path, dir)?;
        anyhow::ensure!(
            dir.is_dir() || !dir.exists(),
            "{} is not a directory",
            dir.display()
        );
    }
    let mut briefcase = open(&options.location, !dry_run)?;
    scrub(&briefcase, SCRUB_BYTES, false)?;
    let labels = [
        if options.dir.is_some() {
            "directory"
        } else {
            "volume"
        },
        "briefcase",
    ];
    let connection;
    let (peer, progress) = match (&options.dir, &options.volume) {
        (Some(dir), _) => {
            let peer = Peer::directory(dir, dry_run)
                .with_context(|| format!("the directory {}", dir.display()))?;
            (peer, Progress::new(labels, dry_run))
        }
        (None, volume) => {
            let volume = volume
                .as_deref()
                .expect("the parser requires --dir or --volume");
            connection = Connection::open(cluster::address(&options.cluster), volume, !dry_run)?;
            let peer = Peer::new(
                format!("volume {}", connection.history()),
                connection.remote(),
            );
            if !options.reset && !briefcase.knows(&peer) {
                check_name_not_reused(&briefcase, &connection)?;
            }
            if !dry_run {
                briefcase.set_identity(volume, &connection.named_volume().identity.to_string());
            }
            (peer, connection.progress(labels, dry_run))
        }
    };
    if options.reset {
        briefcase.forget(&peer);
    }
    let settings = Options {
        dry_run,
        allow_mass_delete: options.allow_mass_delete,
        ..Options::new(briefcase.name())
    };
    let report = polyfs_briefcase::sync(briefcase, &peer, settings, &progress)?;
    drop(progress);
    summary::print(&report, labels, dry_run, options.json)
}

/// Refuses the first sync with a volume whose name the briefcase knows as another's, because the command means that other one.
/// An empty volume may take a removed one's place, which restores it from the briefcase.
fn check_name_not_reused(briefcase: &Briefcase, connection: &Connection) -> anyhow::Result<()> {
    let volume = connection.named_volume();
    let name = &volume.name;
    let earlier = briefcase.identity_of(name).and_then(VolumeIdentity::parse);
    let Some(earlier) = earlier.filter(|it| !volume.inherits_from(name, Some(*it))) else {
        return Ok(());
    };
    let mut others = connection.unrelated_volumes()?.into_iter();
    let fate = match others.rfind(|(it, identity)| it.is_live() && identity.is_related_to(earlier))
    {
        Some((renamed, _)) => format!("is now named {}", renamed.record.name),
        None if connection.remote().list(&TreePath::root())?.is_empty() => return Ok(()),
        None => "was removed".into(),
    };
    anyhow::bail!(
        "it holds the files of an earlier volume {name}, which {fate}; to merge them with this one's, sync once with --reset"
    )
}

/// Refuses a directory that would put plaintext into the briefcase, or the briefcase into itself.
fn check_disjoint(briefcase: &Path, other: &Path) -> anyhow::Result<()> {
    let (first, second) = (resolve(briefcase)?, resolve(other)?);
    if first.starts_with(&second) || second.starts_with(&first) {
        return Err(output::usage(format!(
            "{} contains the briefcase or is inside it; name another directory",
            other.display()
        )));
    }
    Ok(())
}

/// Resolves the symbolic links of a path as far as it exists.
fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let resolved = path.ancestors().find_map(|ancestor| {
        Some(
            ancestor
                .canonicalize()
                .ok()?
                .join(path.strip_prefix(ancestor).ok()?),
        )
    });
    Ok(resolved.unwrap_or(path))
}

fn verification_bar(bytes: u64, hidden: bool) -> ProgressBar {
    let bar = polyfs_cli_support::progress::start("verifying", "{bytes}/{total_bytes}", hidden);
    bar.set_length(bytes);
    bar
}

fn scrub(briefcase: &Briefcase, limit_bytes: u64, hidden: bool) -> std::io::Result<()> {
    let bar = verification_bar(briefcase.stored_bytes().min(limit_bytes), hidden);
    briefcase.verify(limit_bytes, &|bytes| bar.inc(bytes))
}

fn verify(location: &Location, reporter: &Reporter) -> anyhow::Result<()> {
    let briefcase = open(location, false)?;
    scrub(&briefcase, u64::MAX, reporter.is_json())?;
    reporter.set("verified_bytes", briefcase.stored_bytes());
    reporter.print(&format!("ok: {} verified", bytes(briefcase.stored_bytes())))
}

fn repair(location: &Location, reporter: &Reporter) -> anyhow::Result<()> {
    let folder = Folder::lock(&location.path, true)?;
    let (passphrase, bar) = (
        passphrase::obtain(location.passphrase_file.as_deref())?.into(),
        verification_bar(0, reporter.is_json()),
    );
    let repair = Briefcase::repair(folder, &passphrase, &|done, total| {
        bar.set_length(total);
        bar.set_position(done);
    })?;
    drop(bar);
    reporter.set("damaged", repair.damaged);
    let paths = repair.lost.iter().map(|path| path.as_bytes());
    let dropped: Vec<_> = paths.map(String::from_utf8_lossy).collect();
    reporter.set("dropped", dropped);
    for path in &repair.lost {
        reporter.print(&format!("dropped {path}"))?;
    }
    reporter.print(match (repair.damaged, repair.lost.len()) {
        (0, _) => "ok: nothing to repair",
        (_, 0) => "repaired",
        _ => {
            "repaired; sync with a volume or directory that has the dropped files to get them back"
        }
    })
}
