//! Open SFTP handles, with pipelined reads and writes.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read},
    sync::Arc,
};

use polyfs_mirror::sparse;
use russh_sftp::protocol::{Data, FileAttributes, OpenFlags, SftpHandle};

use super::connection::{Connection, Pending, WINDOW};
use super::filesystem::is_posix;
use crate::support::{read_up_to, unless_refused};

/// The largest request that every server accepts.
const REQUEST_BYTES: u32 = 32 * 1024;

/// A file or directory handle, closed on drop.
///
/// Servers reuse handles, so no request may be left to be sent after the close.
pub(super) struct OpenFile {
    connection: Arc<Connection>,
    pub handle: SftpHandle,
    closed: bool,
}

impl OpenFile {
    pub(super) fn open(
        connection: &Arc<Connection>,
        name: &str,
        flags: OpenFlags,
    ) -> io::Result<Self> {
        let handle = connection
            .call(
                connection
                    .session
                    .open(name, flags, FileAttributes::empty()),
            )?
            .handle;
        Ok(Self {
            connection: connection.clone(),
            handle,
            closed: false,
        })
    }

    /// Opens a new file for writing, in place of any file or link of this name.
    pub(super) fn create(connection: &Arc<Connection>, name: &str) -> io::Result<Self> {
        let flags = OpenFlags::WRITE | OpenFlags::CREATE | OpenFlags::TRUNCATE;
        let exclusively = || Self::open(connection, name, flags | OpenFlags::EXCLUDE);
        let opened = match exclusively() {
            Err(_) if connection.call(connection.session.remove(name)).is_ok() => exclusively(),
            opened => opened,
        };
        match opened {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                Self::open(connection, name, flags)
            }
            opened => opened,
        }
    }

    pub(super) fn open_dir(connection: &Arc<Connection>, name: &str) -> io::Result<Self> {
        let handle = connection.call(connection.session.opendir(name))?.handle;
        Ok(Self {
            connection: connection.clone(),
            handle,
            closed: false,
        })
    }

    fn resize(&self, size: u64) -> io::Result<()> {
        let change = FileAttributes {
            size: Some(size),
            ..FileAttributes::empty()
        };
        self.connection
            .call(self.connection.session.fsetstat(&self.handle, change))
            .map(drop)
    }

    /// Writes from `offset` up to `size`. On a POSIX filesystem, pages of zeros become holes.
    pub(super) fn write(
        &self,
        mut offset: u64,
        size: u64,
        content: &mut dyn sparse::Sparse,
    ) -> io::Result<()> {
        let (connection, mut pending) = (&self.connection, VecDeque::new());
        // An interrupted write may have left bytes where a hole belongs.
        let makes_holes =
            is_posix(connection) && (offset == 0 || unless_refused(self.resize(offset))?.is_some());
        let mut send = || loop {
            if makes_holes {
                offset += content.skip_hole(size.saturating_sub(offset + 1))?;
            }
            let data = read_up_to(content, REQUEST_BYTES.into())?;
            if data.is_empty() {
                return Ok(());
            }
            let mut extents = if makes_holes {
                sparse::extents(offset, &data)
            } else {
                Vec::from_iter(Some(0..data.len()))
            };
            let end = offset + data.len() as u64;
            // The last byte sets the size.
            if end == size && extents.last().is_none_or(|last| last.end < data.len()) {
                extents.push(data.len() - 1..data.len());
            }
            for extent in extents {
                let (session, handle) = (connection.session.clone(), self.handle.clone());
                let (start, part) = (offset + extent.start as u64, data[extent].to_vec());
                pending.push_back(
                    connection.start(async move { session.write(handle, start, part).await }),
                );
                if pending.len() >= WINDOW
                    && let Some(oldest) = pending.pop_front()
                {
                    connection.finish(oldest)?;
                }
            }
            offset = end;
        };
        let mut result = send();
        for request in pending {
            result = result.and(connection.finish(request).map(drop));
        }
        result
    }

    /// Does nothing after the close, or on a server without the extension.
    pub(super) fn sync(&self) -> io::Result<()> {
        if self.closed {
            return Ok(());
        }
        self.connection
            .extension("fsync@openssh.com", &[&self.handle])
            .map(drop)
    }

    pub(super) fn close(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.closed, true) {
            return Ok(());
        }
        self.connection
            .call(self.connection.session.close(&self.handle))
            .map(drop)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        drop(self.close());
    }
}

/// Reads a file up to a known size.
pub(super) struct Reader {
    file: OpenFile,
    received: u64,
    requested: u64,
    size: u64,
    pending: VecDeque<(u64, Pending<Data>)>,
    buffer: VecDeque<u8>,
}

impl Reader {
    pub(super) fn new(file: OpenFile, offset: u64, size: u64) -> Self {
        Self {
            file,
            received: offset,
            requested: offset,
            size,
            pending: VecDeque::new(),
            buffer: VecDeque::new(),
        }
    }

    fn receive(&mut self) -> io::Result<Data> {
        let connection = &self.file.connection;
        while self.pending.len() < WINDOW && self.requested < self.size {
            let (session, handle, start) = (
                connection.session.clone(),
                self.file.handle.clone(),
                self.requested,
            );
            self.pending.push_back((
                start,
                connection.start(async move { session.read(handle, start, REQUEST_BYTES).await }),
            ));
            self.requested += u64::from(REQUEST_BYTES);
        }
        if let Some((_, request)) = self
            .pending
            .pop_front_if(|(start, _)| *start == self.received)
        {
            return connection.finish(request);
        }
        // The last response was short.
        let next = self
            .pending
            .front()
            .map_or(self.requested, |(start, _)| *start);
        let gap = next
            .checked_sub(self.received)
            .and_then(|gap| u32::try_from(gap).ok())
            .ok_or(ErrorKind::InvalidData)?;
        connection.call(
            connection
                .session
                .read(&self.file.handle, self.received, gap),
        )
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() && self.received < self.size {
            self.buffer = match self.receive() {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                response => response?.data.into(),
            };
            self.received += self.buffer.len() as u64;
        }
        self.buffer.read(buffer)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.pending
            .drain(..)
            .for_each(|(_, request)| drop(self.file.connection.finish(request)));
    }
}
