//! `polyfs volume export`: copies one snapshot of a volume to a directory, a tar file or a pipe.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use indicatif::ProgressBar;
use polyfs_access::snapshot;
use polyfs_access::volume::{self, history};
use polyfs_cli_support::output::{self, usage};
use polyfs_cli_support::{container, signals};
use polyfs_command_line::transfer_options::Export;
use polyfs_connect::client;
use polyfs_transfer::{Problems, Sink, Source, Tolerant, Totals, directory, tar};
use serde_json::{Value, json};
use tempfile::TempPath;

use crate::cluster;
use crate::transfer::{
    Session, copy, describe, local_failure, on_thread, outage, parse_path, problems, progress_bar,
};

/// File name extensions that promise a compressed or encrypted archive.
const ENCODED: [&str; 11] = [
    "age", "gpg", "gz", "tgz", "zst", "tzst", "xz", "txz", "bz2", "lz4", "zip",
];

/// The kinds of destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Stdout,
    /// An existing FIFO or character device.
    Pipe,
    TarFile,
    Directory,
}

impl Format {
    fn of(path: &Path) -> anyhow::Result<Self> {
        if path == "-" || path == "/dev/stdout" {
            return Ok(Self::Stdout);
        }
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        let has_slash = path.as_os_str().as_encoded_bytes().ends_with(b"/");
        let inner = Path::new(path.file_stem().unwrap_or_default()).extension();
        let is_encoded = inner.is_some_and(|it| it.eq_ignore_ascii_case("tar"))
            || ENCODED.iter().any(|it| extension == *it);
        match path.metadata().map(|it| it.file_type()) {
            Ok(found) if found.is_dir() => Ok(Self::Directory),
            Ok(found) if found.is_fifo() || found.is_char_device() => Ok(Self::Pipe),
            Ok(_) => {
                let error = io::Error::new(ErrorKind::AlreadyExists, "the file already exists");
                Err(local_failure("write", path, &error))
            }
            Err(_) if has_slash => Ok(Self::Directory),
            Err(_) if extension == "tar" => Ok(Self::TarFile),
            Err(_) if is_encoded => Err(usage(
                "an export is not compressed or encrypted; pipe it, as in `polyfs volume export NAME | gzip > FILE`",
            )),
            Err(_) => Ok(Self::Directory),
        }
    }
}

/// An open destination.
struct Output {
    path: PathBuf,
    sink: Box<dyn Sink>,
    /// The archive, if it is a regular file.
    file: Option<File>,
}

impl Output {
    /// A tar file is written under the temporary name that this returns, which is removed when dropped.
    fn open(path: &Path, format: Format) -> io::Result<(Self, Option<TempPath>)> {
        let (file, temporary) = match format {
            Format::Directory => {
                let (sink, path) = (directory::writer(path)?, path.to_owned());
                let file = None;
                return Ok((Self { path, sink, file }, None));
            }
            Format::Stdout => (io::stdout().as_fd().try_clone_to_owned()?.into(), None),
            Format::Pipe => (File::options().write(true).open(path)?, None),
            Format::TarFile => {
                let mut builder = tempfile::Builder::new();
                let created = builder.prefix("polyfs-export-").suffix(".partial");
                let (file, name) = created.tempfile_in(parent(path)?)?.into_parts();
                (file, Some(name))
            }
        };
        let output = Self {
            path: path.to_owned(),
            sink: tar::writer(Box::new(file.try_clone()?), problems::warn_of_socket),
            file: file.metadata()?.is_file().then_some(file),
        };
        Ok((output, temporary))
    }

    fn fill(
        mut self,
        source: &mut dyn Source,
        bar: &ProgressBar,
    ) -> anyhow::Result<(Totals, Problems)> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let (found, tag) = (problems::collector(), now.as_secs().to_string());
        let totals = copy(
            source,
            &mut Tolerant::new(&mut *self.sink, &found, &tag),
            bar,
        )?;
        let synced = self.file.as_ref().map_or(Ok(()), File::sync_all);
        synced.map_err(|error| local_failure("write", &self.path, &error))?;
        Ok((totals, found))
    }
}

fn parent(path: &Path) -> io::Result<PathBuf> {
    let mut absolute = std::path::absolute(path)?;
    absolute.pop();
    Ok(absolute)
}

/// Gives a complete tar file its name.
fn persist(temporary: TempPath, path: &Path) -> io::Result<()> {
    temporary.persist_noclobber(path)?;
    File::open(parent(path)?)?.sync_all()
}

/// Runs the command and prints its result.
pub(crate) fn run(options: &Export) -> anyhow::Result<()> {
    let (common, format) = (&options.common, Format::of(&options.destination));
    if !matches!(format, Ok(Format::Stdout)) {
        let result = format.and_then(|format| cluster::block_on(execute(options, format)));
        return crate::terminal::outcome::report(common, result);
    }
    if common.json {
        return Err(usage(
            "--json needs a destination, because the archive goes to standard output",
        ));
    }
    if io::stdout().is_terminal() {
        return Err(usage(
            "standard output is a terminal; redirect it, or name a directory or a .tar file",
        ));
    }
    cluster::block_on(execute(options, Format::Stdout)).map(drop)
}

/// Returns the result as JSON and as text.
async fn execute(options: &Export, format: Format) -> anyhow::Result<(Value, String)> {
    let ((name, named), path) = (&options.source, &options.destination);
    if matches!(format, Format::TarFile | Format::Directory) {
        container::require_persistent(path)?;
    }
    let selected = options.path.iter().map(|it| parse_path(it));
    let selected = selected.collect::<anyhow::Result<_>>()?;
    let access = &cluster::reach(&options.common.cluster).await?;
    let source = volume::find(access, name).await?;
    let found = match named {
        Some(snapshot) => Some(history::find(access, &source, snapshot).await?),
        None => None,
    };
    outage::check(
        access,
        found.as_ref().map_or(source.id, |it| it.snapshot.id.volume),
    )
    .await?;
    // Opening a FIFO blocks until it has a reader, and the default signal handlers must be able to end that.
    let failed = |error| local_failure("write", path, &error);
    let (output, temporary) = Output::open(path, format).map_err(failed)?;
    let mut signals = signals::listen()?;
    let (holder, snapshot) = match found {
        Some(found) => (found.volume, found.snapshot),
        None => {
            let take = async { Ok(snapshot::create_temporary(access, source.id).await?) };
            let taken = outage::guard(access, source.id, take).await?;
            (source.record.name.clone(), taken)
        }
    };
    let config = Session::config(&holder, true);
    let opening = client::open_snapshot(access.clone(), config, snapshot.name.clone());
    let session = Session::open(opening).await?;
    let mut reader =
        polyfs_transfer::volume::reader(session.client.clone(), session.root, selected);
    let bar = progress_bar("exporting", options.common.json);
    bar.set_length(source.usage.bytes);
    let shown = bar.clone();
    let work = on_thread(&mut signals, move || output.fill(&mut *reader, &bar));
    let result = outage::guard(access, snapshot.id.volume, work).await;
    shown.finish_and_clear();
    session.close().await;
    if named.is_none() {
        // If this fails, the master removes the snapshot once it is unused.
        drop(snapshot::remove(access, snapshot.id).await);
    }
    if result.is_err() && format == Format::Directory {
        let path = path.display();
        output::notice(&format!(
            "warning: {path} is incomplete; empty it before you try again"
        ));
    }
    let (totals, found) = result?;
    let mut done = "exported".to_owned();
    if let Some(temporary) = temporary {
        let mut kept = path.clone();
        // An earlier attempt may have left its archive too.
        while found.count() > 0 && (kept == *path || kept.exists()) {
            kept.as_mut_os_string().push(".incomplete");
        }
        persist(temporary, &kept).map_err(failed)?;
        done = format!("exported to {}", kept.display());
    }
    problems::conclude(&found, &done)?;
    Ok((
        json!({ "done": true, "entries": totals.entries, "bytes": totals.bytes }),
        format!("exported {} from volume {name}", describe(totals)),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_destination_selects_the_format() {
        let scratch = tempfile::tempdir().unwrap();
        let format = |name: &str| Format::of(&scratch.path().join(name)).ok();
        std::fs::create_dir(scratch.path().join("directory.tar")).unwrap();
        std::fs::write(scratch.path().join("old.tar"), "precious").unwrap();
        assert_eq!(format("new.TAR"), Some(Format::TarFile));
        for name in ["new", "new.tar/", "directory.tar", "db.2027"] {
            assert_eq!(format(name), Some(Format::Directory), "{name}");
        }
        assert_eq!(format("old.tar"), None);
        for name in ["new.tar.gz", "new.tar.lz", "new.tar.gpg", "new.age"] {
            assert_eq!(format(name), None, "{name}");
        }
        assert_eq!(Format::of("-".as_ref()).ok(), Some(Format::Stdout));
        assert_eq!(Format::of("/dev/null".as_ref()).ok(), Some(Format::Pipe));
    }
}
