//! `polyfs backup ls` and `dump`, which show what is in a backup.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;

use polyfs_backup::Restore;
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::backup_options::{Dump, Ls};
use polyfs_schema::escape::escaped;
use polyfs_transfer::{Entry, Kind};
use serde_json::{Value, json};

use super::{Site, maintain, parse_path};
use crate::terminal::outcome::report;
use crate::transfer::problems::{self, path_text, warn_of_socket};

/// Prints the readable entries even if it fails for others.
pub(super) fn ls(options: &Ls) -> anyhow::Result<()> {
    let (location, mut damage) = (&options.location, None);
    let (id, volume) = (
        options.choice.backup.as_deref(),
        options.choice.volume.as_deref(),
    );
    // Release 0.2.0 has `ls` as an alias of `list`.
    if options.path.is_none() && id.is_none() && !options.recursive {
        maintain::list(location, volume)?;
        if !location.common.json {
            output::notice("to list the files in a backup, add a path, such as /");
        }
        return Ok(());
    }
    let result = parse_path(options.path.as_deref().unwrap_or_default()).and_then(|path| {
        let site = Site::new(location)?;
        let failed = |error| site.failure("list the files on", &error);
        let browse = |it| polyfs_backup::browse(&it, id, volume, &path, options.recursive);
        let contents = site.open().and_then(browse).map_err(failed)?;
        damage = contents.damage.map(failed);
        Ok(contents.entries)
    });
    match result {
        Err(error) => return report(&location.common, Err(error)),
        Ok(entries) if location.common.json => {
            output::print(&format!(
                "{:#}",
                Value::from_iter(entries.iter().map(to_json))
            ))?;
        }
        Ok(entries) => {
            for page in entries.chunks(256) {
                if !output::print_to_reader(&Vec::from_iter(page.iter().map(to_line)).join("\n"))? {
                    break;
                }
            }
        }
    }
    damage.map_or(Ok(()), Err)
}

/// The type's letter and name, and the size.
const fn describe(kind: &Kind) -> (char, &'static str, u64) {
    match kind {
        Kind::File(layout) => ('-', "file", layout.size()),
        Kind::Directory => ('d', "directory", 0),
        Kind::Symlink(target) => ('l', "symlink", target.len() as u64),
        Kind::Fifo => ('p', "fifo", 0),
        Kind::Socket => ('s', "socket", 0),
        Kind::CharDevice(_) => ('c', "char_device", 0),
        Kind::BlockDevice(_) => ('b', "block_device", 0),
        _ => ('?', "unknown", 0),
    }
}

/// The nine letters of `ls -l`.
fn permissions(mode: u16) -> String {
    let mut text = String::new();
    for (shift, special, letters) in [
        (6, 0o4000, b"-xSs"),
        (3, 0o2000, b"-xSs"),
        (0, 0o1000, b"-xTt"),
    ] {
        let bits: u16 = mode >> shift;
        text.push(if bits & 4 == 0 { '-' } else { 'r' });
        text.push(if bits & 2 == 0 { '-' } else { 'w' });
        text.push(letters[usize::from(bits & 1) + 2 * usize::from(mode & special != 0)].into());
    }
    text
}

fn to_line(
    Entry {
        path,
        kind,
        metadata,
    }: &Entry,
) -> String {
    let ((letter, _, size), uid, gid) = (describe(kind), metadata.uid, metadata.gid);
    let (mode, time, path) = (
        permissions(metadata.mode),
        utc(metadata.mtime),
        escaped(path.as_bytes()),
    );
    let line = format!("{letter}{mode} {uid:>5} {gid:>5} {size:>12} {time} /{path}");
    match kind {
        Kind::Symlink(target) => format!("{line} -> {}", escaped(target)),
        _ => line,
    }
}

fn to_json(
    Entry {
        path,
        kind,
        metadata,
    }: &Entry,
) -> Value {
    let (_, name, size) = describe(kind);
    let target = match kind {
        Kind::Symlink(target) => Some(String::from_utf8_lossy(target)),
        _ => None,
    };
    json!({
        "path": path_text(path),
        "type": name,
        "size": size,
        "mode": format!("{:04o}", metadata.mode),
        "uid": metadata.uid,
        "gid": metadata.gid,
        "mtime": utc(metadata.mtime),
        "target": target,
    })
}

pub(super) fn dump(options: &Dump) -> anyhow::Result<()> {
    let path = parse_path(&options.path)?;
    let site = Site::new(&options.location)?.limited(options.bandwidth);
    let action = format!("dump {path} from");
    let failed = |error| site.failure(&action, &error);
    let repository = site.open().map_err(failed)?;
    let (id, volume) = (
        options.choice.backup.as_deref(),
        options.choice.volume.as_deref(),
    );
    let restore = Restore::prepare(&repository, id, volume, path).map_err(failed)?;
    if restore.has_directory() && io::stdout().is_terminal() {
        return Err(usage(
            "a directory is dumped as tar; redirect standard output",
        ));
    }
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let found = problems::collector();
    polyfs_backup::dump(&repository, &restore, &mut stdout, &found, warn_of_socket)
        .map_err(failed)?;
    problems::conclude(&found, "dumped")
}

#[cfg(test)]
mod tests {
    #[test]
    fn permissions_read_as_in_ls() {
        let shown = [0o640, 0o6745, 0o1777].map(super::permissions);
        assert_eq!(shown, ["rw-r-----", "rwsr-Sr-x", "rwxrwxrwt"]);
    }
}
