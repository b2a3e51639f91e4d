//! `polyfs volume import`: fills a staged volume from a directory or tar stream, and publishes it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use polyfs_access::volume::allowance::Allowance;
use polyfs_access::volume::{self, staging};
use polyfs_cli_support::output::{self, usage};
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_command_line::transfer_options::Import;
use polyfs_connect::client;
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::volume::{VolumeError, VolumeInfo, check_name};
use polyfs_transfer::{Entry, EntryPath, Kind, Sink, Source, Totals, directory, tar};
use serde_json::{Value, json};

use super::creation::owned_by_caller;
use super::{Settings, check_erasure, set_erasure, to_row};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::failure;
use crate::transfer::{Session, copy, describe, local_failure, margin, on_thread, progress_bar};
use crate::volume::snapshot_limit;

/// An open source, and what is known of its size.
struct Input {
    source: Box<dyn Source>,
    archive_bytes: Option<u64>,
    directory: Option<PathBuf>,
}

impl Input {
    fn open(path: &Path) -> std::io::Result<Self> {
        let file = match path == "-" {
            true => std::io::stdin().as_fd().try_clone_to_owned()?.into(),
            false => File::open(path)?,
        };
        let metadata = file.metadata()?;
        let directory = (metadata.is_dir() && path != "-").then(|| path.to_owned());
        let mut first_block = [0; 512];
        let is_plain = metadata.is_file()
            && file.read_exact_at(&mut first_block, 0).is_ok()
            && !tar::is_compressed(&first_block);
        Ok(Self {
            source: match &directory {
                Some(path) => directory::reader(path)?,
                None => tar::reader(Box::new(file)),
            },
            archive_bytes: is_plain.then_some(metadata.len()),
            directory,
        })
    }

    /// An estimate of the data. For a directory it takes a scan.
    fn bytes(&self) -> Option<u64> {
        let Some(path) = &self.directory else {
            return self.archive_bytes;
        };
        let totals = polyfs_transfer::measure(&mut *directory::reader(path).ok()?);
        Some(totals.ok()?.bytes)
    }
}

/// Passes a tree on, and notes whether it has anything but directories.
struct FileDetector<'a> {
    sink: &'a mut dyn Sink,
    has_files: bool,
}

impl Sink for FileDetector<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), polyfs_transfer::Error> {
        self.has_files |= !matches!(entry.kind, Kind::Directory);
        self.sink.add(entry, data)
    }

    fn finish(&mut self) -> Result<(), polyfs_transfer::Error> {
        self.sink.finish()
    }
}

/// Returns the result as JSON and as text.
pub(crate) fn run(options: &Import) -> anyhow::Result<(Value, String)> {
    let path = &options.source;
    if path == "-" && std::io::stdin().is_terminal() {
        return Err(usage(
            "standard input is a terminal; pipe a tar stream into this command, or name a directory or tar file",
        ));
    }
    let input = Input::open(path).map_err(|error| local_failure("read", path, &error))?;
    cluster::block_on(execute(options, input))
}

async fn execute(options: &Import, input: Input) -> anyhow::Result<(Value, String)> {
    let (create, name) = (&options.create, &options.create.target.name);
    let access = &cluster::reach(&create.target.common.cluster).await?;
    check_ready(access, options).await?;
    let limit = create.snapshots.limit;
    snapshot_limit::check(access, name, limit).await?;
    let mut signals = signals::listen()?;
    let root = owned_by_caller(create.options());
    check_name(name)?;
    let (staged, choices) = (
        staging::staged_name(name, access.runtime().random()),
        create.modes.choices(create.snapshots),
    );
    let policy = create.initial_policy();
    let staged =
        volume::policy::create_with(access, &staged, &root, &choices, policy.as_ref()).await?;
    crate::volume::policy::warn(access, policy.as_ref()).await;
    let config = Session::config(&staged.record.name, false);
    let filled = async {
        let session = Session::open(client::open(access.clone(), config)).await?;
        access.await_level().await;
        let result = async {
            let allowance = Allowance::default();
            let work = fill(&session, options, input, &allowance, &mut signals);
            let copied = margin::guard(access, staged.id, &allowance, work).await?;
            let staged = snapshot_limit::set(access, staged.clone(), limit).await?;
            anyhow::Ok((copied, publish(access, &staged, options).await?))
        };
        let result = result.await;
        session.close().await;
        result
    };
    let ((totals, has_files), published) = match filled.await {
        Ok(done) => done,
        Err(error) => {
            if staging::discard(access, &staged).await.is_err() {
                let staged = &staged.record.name;
                output::notice(&format!(
                    "warning: the next import of {name} deletes the incomplete copy; so does `polyfs volume remove {staged} --now`"
                ));
            }
            return Err(error);
        }
    };
    if !has_files {
        let source = match options.source == Path::new("-") {
            true => "standard input".into(),
            false => options.source.display().to_string(),
        };
        output::notice(&format!(
            "warning: {source} has no files, so volume {name} has none. If you expected some, check that the source is mounted, and run `polyfs volume remove {name}` before you import again"
        ));
    }
    // Its session has ended since.
    let current = volume::find(access, name).await.unwrap_or(published);
    let volume = to_row(&current, &Settings::fetch(access).await?);
    Ok((
        json!({ "done": true, "volume": volume, "entries": totals.entries, "bytes": totals.bytes }),
        format!("imported {} into volume {name}", describe(totals)),
    ))
}

/// Refuses, before anything is copied, a name or an option that would fail afterwards.
async fn check_ready(access: &ClusterAccess, options: &Import) -> anyhow::Result<()> {
    let (name, modes) = (&options.create.target.name, &options.create.modes);
    let on_wait = |staged: &VolumeInfo| {
        let hosts = staged.mounts.join(", ");
        output::notice(&format!(
            "waiting for the session of an earlier import on {hosts} to expire"
        ));
    };
    match staging::discard_abandoned(access, name, &on_wait).await {
        Err(VolumeError::Exists(_)) => {
            let text = format!(
                "volume {name} already exists, and an import only creates volumes; choose another name, or remove it first"
            );
            return Err(failure("exists", text));
        }
        Err(VolumeError::Mounted { hosts, .. }) => {
            let hosts = hosts.join(", ");
            let text = format!("another import of volume {name} is running on {hosts}");
            return Err(failure("mounted", text));
        }
        result => result?,
    }
    check_erasure(access, name, modes).await?;
    if modes.schedule.is_some() {
        volume::schedule::list(access).await?;
    }
    Ok(())
}

/// Also returns whether the source had anything but directories.
async fn fill(
    session: &Session,
    options: &Import,
    mut input: Input,
    allowance: &Allowance,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<(Totals, bool)> {
    let (client, root) = (session.client.clone(), session.root);
    let overrides = options.create.options();
    let bar = progress_bar("importing", options.create.target.common.json);
    let (shown, allowance) = (bar.clone(), allowance.clone());
    let work = move || {
        if let Some(bytes) = input.bytes() {
            bar.set_length(bytes);
            allowance.announce(bytes);
        }
        let admission = margin::admission(&allowance);
        let mut sink = polyfs_transfer::volume::writer(client, root, overrides, admission)?;
        let mut skipped = BTreeSet::new();
        let mut on_skip = |path: &EntryPath, name: &[u8]| {
            if skipped.insert(name.to_vec()) {
                let (name, path) = (name.escape_ascii(), path.to_string());
                let path = path.escape_debug();
                let text = format!(
                    "warning: skipping the attribute {name} wherever Linux cannot hold it, first on {path}"
                );
                bar.suspend(|| output::notice(&text));
            }
        };
        let mut sink = polyfs_transfer::linux_attributes_only(&mut *sink, &mut on_skip);
        let mut detector = FileDetector {
            sink: &mut *sink,
            has_files: false,
        };
        let totals = copy(&mut *input.source, &mut detector, &bar)?;
        Ok((totals, detector.has_files))
    };
    let result = on_thread(signals, work).await;
    shown.finish_and_clear();
    result
}

/// A schedule takes its first snapshot at once, so it is set only now.
async fn publish(
    access: &ClusterAccess,
    staged: &VolumeInfo,
    options: &Import,
) -> anyhow::Result<VolumeInfo> {
    let (name, modes) = (&options.create.target.name, &options.create.modes);
    let staged = set_erasure(access, staged.clone(), modes).await?;
    if let Some(schedule) = &modes.schedule {
        volume::schedule::set(access, &staged, schedule).await?;
    }
    match staging::publish(access, &staged, name).await {
        // The source may be a stream that cannot be repeated.
        Err(VolumeError::NameTaken(_)) => {
            let other = format!("{name:.200}.imported-{}", staged.id.0);
            staging::publish(access, &staged, &other).await?;
            let text = format!(
                "another volume named {name} was created meanwhile; the complete import is in volume {other}"
            );
            Err(failure("exists", text))
        }
        result => Ok(result?),
    }
}
