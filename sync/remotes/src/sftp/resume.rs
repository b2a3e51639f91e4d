//! Finds out whether a server can continue a file that it has closed.
//!
//! Gateways to object stores cannot. Some refuse, but others report success and drop or zero the earlier bytes.

use std::{
    io::{self, Read},
    sync::Arc,
};

use russh_sftp::protocol::OpenFlags;

use super::{
    connection::Connection,
    file::{OpenFile, Reader},
};
use crate::support::unless_refused;

/// Tries it on a small file, which must not exist.
pub(super) fn is_supported(connection: &Arc<Connection>, name: &str) -> io::Result<bool> {
    let write = |mut file: OpenFile, offset, data: &[u8]| {
        connection.call(
            connection
                .session
                .write(&file.handle, offset, data.to_vec()),
        )?;
        file.close()
    };
    let created = write(OpenFile::create(connection, name)?, 0, b"abc");
    let continued = || {
        // An interrupted upload can leave bytes after its last checkpoint, so appending is not enough.
        write(
            OpenFile::open(connection, name, OpenFlags::WRITE)?,
            2,
            b"XY",
        )?;
        let mut content = Vec::new();
        Reader::new(OpenFile::open(connection, name, OpenFlags::READ)?, 0, 4)
            .read_to_end(&mut content)?;
        Ok(content == b"abXY")
    };
    let result = created.and_then(|()| unless_refused(continued()));
    unless_refused(connection.call(connection.session.remove(name)))?;
    Ok(result? == Some(true))
}
