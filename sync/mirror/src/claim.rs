//! The empty file that names the volume of a target, so that a second volume does not overwrite its mirror.

use std::io;

use crate::{Error, Options, Remote, Upload, printable, tree::control_dir};

const SUFFIX: &str = ".volume";

fn file_name(volume: &str) -> Vec<u8> {
    format!("{volume:.240}{SUFFIX}").into_bytes()
}

/// Whether a target can be reached, and is the mirror of a volume with this name.
pub fn is_claimed_by(target: &dyn Remote, volume: &str) -> bool {
    let found = target.begin().and_then(|()| list(target));
    target.end();
    found.is_ok_and(|it| it.contains(&file_name(volume)))
}

/// Claims a target that has an identity, or only checks it in a dry run.
pub(crate) fn ensure(target: &dyn Remote, options: &Options) -> Result<(), Error> {
    let Some(volume) = &options.volume else {
        return Ok(());
    };
    let own = file_name(volume);
    let found = list(target).map_err(Error::Unavailable)?;
    match found.iter().find(|name| **name != own) {
        Some(other) if !options.take_over => Err(Error::Claimed(printable(
            &other[..other.len() - SUFFIX.len()],
        ))),
        None if !found.is_empty() => Ok(()),
        _ if options.dry_run => Ok(()),
        _ => replace(target, &found, &own).map_err(Error::Unavailable),
    }
}

fn list(target: &dyn Remote) -> io::Result<Vec<Vec<u8>>> {
    if target.stat(&control_dir())?.is_none() {
        return Ok(Vec::new());
    }
    let names = target
        .list(&control_dir())?
        .into_iter()
        .map(|(name, _)| name);
    Ok(names
        .filter(|name| name.ends_with(SUFFIX.as_bytes()))
        .collect())
}

fn replace(target: &dyn Remote, old: &[Vec<u8>], new: &[u8]) -> io::Result<()> {
    for name in old {
        target.remove_file(&control_dir().join(name)?)?;
    }
    let path = control_dir().join(new)?;
    target.write(&path, &Upload::file(0), &mut io::empty())?;
    target.sync(&[path])
}
