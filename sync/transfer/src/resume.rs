//! Lets a copy continue after an interruption, through two files in the destination's root.
//!
//! An empty one claims the destination for a stream, and the other holds the position. Either shows the claim, so it
//! survives a crash while one is replaced or removed.

use std::io::{self, ErrorKind};

use crate::extract::Filesystem;
use crate::{Error, Sink};

/// A sink for a stream that can be repeated.
///
/// The sender may skip the entries before [`Self::position`], except directories, which get their metadata last. It must
/// save a checkpoint just before [`Sink::finish`], or a repeated file could inherit its directory's ACL.
pub trait Resumable: Sink {
    /// The argument of the last checkpoint, or 0.
    fn position(&self) -> u64;

    /// Makes all entries so far durable, and then records a position in the stream.
    fn checkpoint(&mut self, position: u64) -> Result<(), Error>;
}

pub(crate) struct Marker {
    claim: Vec<u8>,
    progress: Vec<u8>,
    position: u64,
}

impl Marker {
    pub(crate) fn new(stream_id: u64) -> Self {
        let claim = format!(".polyfs-incomplete-{stream_id:016x}");
        Self {
            progress: format!("{claim}.position").into(),
            claim: claim.into(),
            position: 0,
        }
    }

    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    /// Whether a filesystem holds an interrupted copy of the stream.
    pub(crate) fn is_in(&self, fs: &impl Filesystem) -> io::Result<bool> {
        let exists = |name| if_exists(fs.read(&fs.root(), name, 1)).map(|it| it.is_some());
        Ok(exists(&self.claim)? || exists(&self.progress)?)
    }

    /// Claims the filesystem, and loads the position. A torn one counts as 0.
    pub(crate) fn claim(&mut self, fs: &impl Filesystem) -> io::Result<()> {
        match fs.create(&fs.root(), &self.claim) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            file => fs.sync_file(file?)?,
        }
        let saved = if_exists(fs.read(&fs.root(), &self.progress, 16))?.unwrap_or_default();
        if let ([position, complement], []) = saved.as_chunks()
            && u64::from_le_bytes(*position) == !u64::from_le_bytes(*complement)
        {
            self.position = u64::from_le_bytes(*position);
        }
        Ok(())
    }

    /// An unchanged position is not written again: the directories may already have their ACLs.
    pub(crate) fn save(&mut self, fs: &impl Filesystem, position: u64) -> io::Result<()> {
        if position == self.position {
            return Ok(());
        }
        fs.sync()?;
        if_exists(fs.unlink(&fs.root(), &self.progress))?;
        let file = fs.create(&fs.root(), &self.progress)?;
        fs.write(
            &file,
            0,
            [position, !position].map(u64::to_le_bytes).concat(),
        )?;
        fs.sync_file(file)?;
        self.position = position;
        Ok(())
    }

    pub(crate) fn remove(self, fs: &impl Filesystem) -> io::Result<()> {
        fs.sync()?;
        for name in [&self.claim, &self.progress] {
            if_exists(fs.unlink(&fs.root(), name))?;
        }
        Ok(())
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
