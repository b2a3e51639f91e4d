//! The empty files that name and identify the volume of a target, so that a second volume does not overwrite its mirror.

use std::io;

use polyfs_schema::volume::identity::{NamedVolume, VolumeIdentity};

use crate::{Error, Options, Remote, Upload, tree::control_dir};

const NAME_SUFFIX: &str = ".volume";
const IDENTITY_SUFFIX: &str = ".volume-id";
/// A name is truncated to this many characters.
const NAME_LENGTH_MAX: usize = 240;

/// The volume that a target mirrors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    name: String,
    /// `None` if release 0.4.0 or an earlier one has claimed the target.
    pub identity: Option<VolumeIdentity>,
}

impl Claim {
    /// The claim of a target, if it can be reached and has one.
    pub fn of(target: &dyn Remote) -> Option<Self> {
        let found = target.begin().and_then(|()| list(target));
        target.end();
        Self::all_in(&found.ok()?).next()
    }

    /// Whether the volume had this name when it was last mirrored.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.name == truncated(name)
    }

    /// There are several only if mirrors have started at the same time.
    fn all_in(files: &[String]) -> impl Iterator<Item = Self> {
        let stems = |suffix| files.iter().filter_map(move |it| it.strip_suffix(suffix));
        let mut identities = Vec::from_iter(stems(IDENTITY_SUFFIX).map(VolumeIdentity::parse));
        identities.resize(identities.len().max(1), None);
        stems(NAME_SUFFIX).flat_map(move |name| {
            identities.clone().into_iter().map(|identity| Self {
                name: name.into(),
                identity,
            })
        })
    }
}

fn truncated(name: &str) -> String {
    format!("{name:.NAME_LENGTH_MAX$}")
}

/// Claims a target that has an identity, or only checks it in a dry run.
pub(crate) fn ensure(target: &dyn Remote, options: &Options) -> Result<(), Error> {
    let Some(NamedVolume { name, identity }) = &options.volume else {
        return Ok(());
    };
    let (name, identity) = (truncated(name), *identity);
    // The name goes last, because it makes the claim.
    let own = [
        format!("{identity}{IDENTITY_SUFFIX}"),
        format!("{name}{NAME_SUFFIX}"),
    ];
    let volume = NamedVolume { name, identity };
    let found = list(target).map_err(Error::Unavailable)?;
    let other = Claim::all_in(&found).find(|it| !volume.inherits_from(&it.name, it.identity));
    match other.filter(|_| !options.take_over) {
        Some(other) if other.name == volume.name => Err(Error::ClaimedByNamesake(other.name)),
        Some(other) => Err(Error::Claimed(crate::printable(other.name.as_bytes()))),
        None if options.dry_run => Ok(()),
        None => replace(target, &found, &own).map_err(Error::Unavailable),
    }
}

fn list(target: &dyn Remote) -> io::Result<Vec<String>> {
    if target.stat(&control_dir())?.is_none() {
        return Ok(Vec::new());
    }
    let entries = target.list(&control_dir())?.into_iter();
    let names = entries.filter_map(|(name, _)| String::from_utf8(name).ok());
    Ok(names
        .filter(|it| it.ends_with(NAME_SUFFIX) || it.ends_with(IDENTITY_SUFFIX))
        .collect())
}

fn replace(target: &dyn Remote, old: &[String], new: &[String]) -> io::Result<()> {
    for name in old.iter().filter(|it| !new.contains(it)) {
        target.remove_file(&control_dir().join(name)?)?;
    }
    for name in new.iter().filter(|it| !old.contains(it)) {
        let path = control_dir().join(name)?;
        target.write(&path, &Upload::file(0), &mut io::empty())?;
        target.sync(&[path])?;
    }
    Ok(())
}
