//! Reading, hashing and copying the content of one file.

use std::io::{self, Read};

use crate::{
    Attributes, Entry, Event, Hash, Hasher, Kind, Rename, Side, Stability, TreePath, Upload,
    checkpoint::{Checkpoint, path_key, version_key},
    hasher::is_plain,
    pass::{Pass, changed, is_fatal},
    planted,
    sparse::{Dense, Sparse},
};

/// Hashes what it reads, and reports end of file only if that was the expected version, which may have grown since.
struct VerifiedReader<'a> {
    pass: &'a Pass<'a>,
    side: Side,
    path: &'a TreePath,
    entry: &'a Entry,
    /// `None` after the verified end of the file.
    inner: Option<Box<dyn Sparse + 'a>>,
    hasher: Hasher,
    counts_progress: bool,
}

impl<'a> VerifiedReader<'a> {
    /// Continues after the bytes that `hasher` has seen.
    fn open(
        pass: &'a Pass<'a>,
        side: Side,
        path: &'a TreePath,
        entry: &'a Entry,
        hasher: Hasher,
    ) -> io::Result<Self> {
        let inner = Some(
            pass.trees[side]
                .remote
                .read_sparse(path, entry, hasher.count())?,
        );
        Ok(Self {
            pass,
            side,
            path,
            entry,
            inner,
            hasher,
            counts_progress: false,
        })
    }

    /// Hashes up to `limit` more bytes.
    fn consume(&mut self, limit: u64) -> io::Result<()> {
        let capacity = usize::try_from(self.entry.size.clamp(1 << 13, 1 << 18)).expect("clamped");
        let (mut buffer, mut content) = (vec![0; capacity], self.take(limit));
        loop {
            content.skip_hole(u64::MAX)?;
            match content.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
    }

    /// Whether the file has only been appended to, so that what was read is a state that it had.
    ///
    /// A second read must find the same bytes, and before them those of an earlier attempt at a shorter length.
    fn has_only_grown(&self, now: &Entry) -> io::Result<bool> {
        let tree = &self.pass.trees[self.side];
        let read = (self.entry.size, self.hasher.finalize());
        if (self.entry.kind, now.kind) != (Kind::File, Kind::File) || now.size <= read.0 {
            return Ok(false);
        }
        let earlier = tree.growing.lock().get(self.path).copied();
        if let Some(earlier) = earlier.filter(|it| it.0 < read.0) {
            let mut again =
                VerifiedReader::open(self.pass, self.side, self.path, now, Hasher::default())?;
            let mut matches = |(length, hash): (u64, Hash)| {
                again
                    .consume(length - again.hasher.count())
                    .map(|()| again.hasher.finalize() == hash)
            };
            if matches(earlier)? && matches(read)? {
                return Ok(true);
            }
        }
        tree.growing.lock().insert(self.path.clone(), read);
        Ok(false)
    }

    /// Checks the file after its last expected byte. `has_more` says that the read did not end there.
    fn verify_end(&self, has_more: bool) -> io::Result<()> {
        let tree = &self.pass.trees[self.side];
        if tree.capabilities.stable_reads || planted!("mirror_copies_torn_read") {
            return if has_more { Err(changed()) } else { Ok(()) };
        }
        let (old, now) = (
            self.entry,
            tree.remote.stat(self.path)?.ok_or_else(changed)?,
        );
        if !has_more && (now.kind, now.size, now.version) == (old.kind, old.size, old.version) {
            tree.growing.lock().remove(self.path);
        } else if !self.has_only_grown(&now)? {
            return Err(changed());
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<Hash> {
        if self.read(&mut [0])? != 0 {
            return Err(io::Error::other("the target stored only part of the file"));
        }
        Ok(self.hasher.finalize())
    }
}

impl Read for VerifiedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(inner) = self.inner.as_mut().filter(|_| !buffer.is_empty()) else {
            return Ok(0);
        };
        if self.pass.is_stopping() {
            return Err(io::Error::new(
                io::ErrorKind::NotConnected,
                "the round has ended",
            ));
        }
        let remaining = self.entry.size.saturating_sub(self.hasher.count());
        if remaining == 0 {
            let has_more = inner.read(&mut [0])? != 0;
            // Some servers have few connections, and the checks need one.
            self.inner = Some(Box::new(Dense(io::empty())));
            self.verify_end(has_more)?;
            self.inner = None;
            return Ok(0);
        }
        let count = inner.take(remaining).read(buffer)?;
        if count == 0 {
            return Err(changed());
        }
        self.hasher.update(&buffer[..count]);
        if self.counts_progress {
            self.pass.outcome().report.bytes += count as u64;
            self.pass.observer.event(Event::Transferred(count as u64));
        }
        Ok(count)
    }
}

impl Sparse for VerifiedReader<'_> {
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64> {
        let remaining = self.entry.size.saturating_sub(self.hasher.count());
        let Some(inner) = &mut self.inner else {
            return Ok(0);
        };
        let skipped = inner.skip_hole(limit.min(remaining))?;
        self.hasher.update_zeros(skipped);
        if self.counts_progress && skipped > 0 {
            self.pass.outcome().report.bytes += skipped;
            self.pass.observer.event(Event::Transferred(skipped));
        }
        Ok(skipped)
    }
}

/// Reads and hashes a file or link. `known` are the hashes of files of its size that the result will be compared with.
///
/// Release 0.4.0 recorded a plain hash for every file. If that of this file is among `known`, it is the result.
pub(crate) fn hash(
    pass: &Pass<'_>,
    side: Side,
    path: &TreePath,
    entry: &Entry,
    known: &[Option<Hash>],
) -> io::Result<Hash> {
    let compute = |hasher| {
        let mut reader = VerifiedReader::open(pass, side, path, entry, hasher)?;
        reader.consume(u64::MAX)?;
        reader.finish()
    };
    let hash = compute(Hasher::default())?;
    if is_plain(&hash) || known.contains(&Some(hash)) || !known.iter().flatten().any(is_plain) {
        return Ok(hash);
    }
    let plain = compute(Hasher::plain())?;
    Ok(if known.contains(&Some(plain)) {
        plain
    } else {
        hash
    })
}

/// Smaller files are not worth a query about holes or free space.
pub(crate) const LARGE_BYTES: u64 = 1 << 20;

/// A target without holes gets no file with more bytes in holes than this, and than [`HOLES_PER_BYTE_MAX`] times its data.
/// The zeros would hold up all other files for hours.
const HOLE_BYTES_MAX: u64 = 16 << 30;
const HOLES_PER_BYTE_MAX: u64 = 100;

/// How much of a file is not in holes, at most.
pub(crate) fn data_bytes(pass: &Pass<'_>, side: Side, path: &TreePath, entry: &Entry) -> u64 {
    let inode = (entry.size > LARGE_BYTES).then(|| pass.trees[side].remote.inode(path).ok()?);
    inode
        .flatten()
        .map_or(entry.size, |it| it.allocated_bytes.min(entry.size))
}

/// A copy of one file to side `to`.
pub(crate) struct Transfer<'a> {
    pub pass: &'a Pass<'a>,
    pub to: Side,
    pub path: &'a TreePath,
    pub source: &'a Entry,
    pub attributes: Attributes,
}

impl Transfer<'_> {
    fn open(&self, hasher: Hasher) -> io::Result<VerifiedReader<'_>> {
        let reader =
            VerifiedReader::open(self.pass, self.to.other(), self.path, self.source, hasher)?;
        Ok(VerifiedReader {
            counts_progress: true,
            ..reader
        })
    }

    fn upload(&self) -> Upload {
        Upload {
            kind: self.source.kind,
            attributes: self.attributes,
            ..Upload::file(self.source.size)
        }
    }

    /// How much the target has to store. Fails if that is out of all proportion to the file's data.
    fn stored_bytes(&self) -> io::Result<u64> {
        let data = data_bytes(self.pass, self.to.other(), self.path, self.source);
        let holes = self.source.size - data;
        if holes == 0 || self.pass.trees[self.to].remote.stores_holes()? {
            return Ok(data);
        }
        if holes > HOLE_BYTES_MAX.max(data.saturating_mul(HOLES_PER_BYTE_MAX)) {
            let message = format!(
                "it has {} GiB of holes, which this target would store as zeros; mirror it to a directory or over OpenSSH, or back it up",
                holes >> 30
            );
            return Err(io::Error::other(message));
        }
        Ok(self.source.size)
    }

    /// Writes to the final path of a tree with atomic writes. The result has its hash.
    pub(crate) fn write_in_place(&self, replaces: Option<Entry>) -> io::Result<Entry> {
        let stored_bytes = self.stored_bytes()?;
        let mut reader = self.open(Hasher::default())?;
        let upload = Upload {
            replaces: replaces.map(|entry| entry.version),
            ..self.upload()
        };
        let written = self.pass.trees[self.to].remote.write_sparse(
            self.path,
            &upload,
            stored_bytes,
            &mut reader,
        )?;
        Ok(Entry {
            hash: Some(reader.finish()?),
            ..written
        })
    }

    /// Writes a temporary file, or completes the one of an interrupted round. The result has its hash.
    pub(crate) fn stage(&self) -> io::Result<(TreePath, Entry)> {
        let tree = &self.pass.trees[self.to];
        let mut temporary = tree
            .temporary_dir
            .join(format!("{:x}", path_key(self.path)))?;
        tree.prepare_parents(&temporary)?;
        // The number of checkpoints follows the data.
        let stretch = (self.source.size / self.stored_bytes()?.max(1)).max(1);
        let segment = match tree.remote.can_resume() {
            true => self.pass.options.segment_bytes.saturating_mul(stretch),
            false => u64::MAX,
        };
        let written = match self.write_segments(&mut temporary, segment) {
            Err(error) if error.kind() == io::ErrorKind::NotSeekable => {
                tree.remote.remove_file(&temporary)?;
                temporary = tree
                    .temporary_dir
                    .join(format!("{:x}", path_key(self.path)))?;
                self.write_segments(&mut temporary, u64::MAX)
            }
            result => result,
        };
        let written = written.inspect_err(|error| {
            let may_resume = error.kind() == io::ErrorKind::ResourceBusy
                && Checkpoint::parse(temporary.name()).is_some();
            if !is_fatal(error) && !may_resume {
                drop(tree.remote.remove_file(&temporary));
            }
        })?;
        if !planted!("mirror_renames_before_sync") {
            tree.mark_unsynced(&temporary);
        }
        Ok((temporary, written))
    }

    /// `temporary` follows the file's name, which changes with each checkpoint.
    fn write_segments(&self, temporary: &mut TreePath, segment: u64) -> io::Result<Entry> {
        let tree = &self.pass.trees[self.to];
        let remote = &tree.remote;
        let prefix = self.resume(temporary, segment)?;
        let mut offset = prefix.count();
        let mut reader = self.open(prefix)?;
        while self.source.kind == Kind::File && self.source.size - offset > segment {
            let upload = Upload {
                offset,
                ..Upload::file(offset + segment)
            };
            remote.write_sparse(
                temporary,
                &upload,
                segment,
                &mut reader.by_ref().take(segment),
            )?;
            remote.sync(std::slice::from_ref(temporary))?;
            let checkpoint = Checkpoint::new(self.path, self.source, &reader.hasher);
            let renamed = tree.temporary_dir.join(checkpoint.name())?;
            remote.rename(temporary, &renamed, Rename::Replace)?;
            *temporary = renamed;
            offset += segment;
        }
        let written = remote.write_sparse(
            temporary,
            &Upload {
                offset,
                ..self.upload()
            },
            self.source.size - offset,
            &mut reader,
        )?;
        if written.size != self.source.size {
            return Err(io::Error::other(format!(
                "the target stored {} of {} bytes",
                written.size, self.source.size
            )));
        }
        Ok(Entry {
            hash: Some(reader.finish()?),
            ..written
        })
    }

    /// Points `temporary` to a usable checkpoint, if there is one, and hashes the part that need not be written again.
    fn resume(&self, temporary: &mut TreePath, segment: u64) -> io::Result<Hasher> {
        let (pass, tree) = (self.pass, &self.pass.trees[self.to]);
        if self.source.kind != Kind::File || self.source.size <= segment {
            return Ok(Hasher::default());
        }
        for (name, partial) in tree.remote.list(&tree.temporary_dir)? {
            let Some(checkpoint) =
                Checkpoint::parse(&name).filter(|it| it.path == path_key(self.path))
            else {
                continue;
            };
            let (place, length) = (tree.temporary_dir.join(&name)?, checkpoint.length);
            // The next write must cover all bytes after the checkpoint.
            let end = length.saturating_add(segment).min(self.source.size);
            if partial.kind == Kind::File && length < end && (length..=end).contains(&partial.size)
            {
                // A version can change without the content, as when a volume revokes a killed runner's lease.
                let is_same_version = self.source.stability == Stability::Settled
                    && checkpoint.version == version_key(self.source);
                let (side, path, entry) = if is_same_version && !tree.capabilities.slow_reads {
                    (self.to, &place, &partial)
                } else {
                    (self.to.other(), self.path, self.source)
                };
                let mut reader = VerifiedReader::open(pass, side, path, entry, Hasher::default())?;
                reader.consume(length)?;
                if checkpoint.matches(&reader.hasher) {
                    temporary.clone_from(&place);
                    pass.outcome().report.resumed_bytes += length;
                    pass.observer.event(Event::Transferred(length));
                    return Ok(reader.hasher.clone());
                }
            }
            tree.remote.remove_file(&place)?;
        }
        Ok(Hasher::default())
    }
}
