//! What one worker passes to the next, which may be another build.
//!
//! The encoding is JSON. A field that can be ignored is simply added, with a default. Any other change, also to the journal's
//! layout, needs a new [`VERSION`].

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Handle;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;

/// The properties of a mount that never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountInfo {
    pub(crate) path: Vec<u8>,
    pub(crate) device: Option<String>,
    pub(crate) root: Ino,
    pub(crate) protocol: Protocol,
}

impl MountInfo {
    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// The device (`major:minor`), if the mount table had it.
    #[must_use]
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }
}

/// The FUSE version (7.`minor`) and the INIT flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Protocol {
    pub(crate) minor: u32,
    pub(crate) capabilities: u64,
}

/// The state of a suspended worker. Inodes have the kernel's numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(crate) client: Vec<u8>,
    pub(crate) handles: Vec<CachedHandle>,
    pub(crate) locks: LockState,
    /// Files that LOOKUP has found.
    pub(crate) files: Vec<u64>,
    /// Each directory that the kernel knows, with its parent and name.
    pub(crate) directories: Vec<(u64, u64, Vec<u8>)>,
    /// All directories that programs may watch, unless some are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_directories: Option<Vec<u64>>,
    /// Open directories that use the kernel's cached listing, by the cluster's inode numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) listings: Vec<(Ino, Handle)>,
    /// The worker has kept the journal's facts about programs up to date. Release 0.4.0 leaves them as it found them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) keeps_facts: bool,
    /// The losses that `polyfs sync` has reported.
    pub(crate) reported_losses: u64,
    /// Names the token that owns the session, if one does. The caller sets and checks it.
    pub token: Option<String>,
}

/// How an open file uses the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CachedHandle {
    pub(crate) ino: u64,
    pub(crate) handle: u64,
    pub(crate) synchronous: bool,
    pub(crate) uses_cache: bool,
    pub(crate) has_direct_writer: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) writes_at_offsets: bool,
    /// The kernel has not zeroed the file's last page under a write that is still queued. Release 0.4.0 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) is_end_intact: Option<bool>,
}

/// The adapter's part of the locks. The client's record has the locks themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockState {
    /// Inode, handle, and an owner that has locked through it.
    pub(crate) owners: Vec<(u64, u64, u64)>,
    pub(crate) flocks: Vec<FlockState>,
    /// Inodes and handles whose RELEASE may be on its way.
    pub(crate) closing: Vec<(u64, u64)>,
    pub(crate) waits: Vec<LockWait>,
}

/// An open file that has used flock(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlockState {
    pub(crate) handle: u64,
    /// False if a worker of release 0.4.0 did not know the feature level yet. Its flock then covers the whole file.
    pub(crate) independent: bool,
    pub(crate) held: bool,
}

/// A SETLKW request that has no reply yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockWait {
    pub(crate) request: u64,
    pub(crate) tid: u32,
    pub(crate) ino: u64,
    pub(crate) handle: u64,
    pub(crate) owner: u64,
    /// First byte, last byte, type and process.
    pub(crate) lock: (u64, u64, i32, u32),
    pub(crate) is_flock: bool,
}

impl Record {
    /// A version byte, then JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        serde_json::to_writer(&mut bytes, self).expect("the record has only numbers and lists");
        bytes
    }

    /// The inverse of [`Self::encode`].
    ///
    /// # Errors
    /// If the bytes are damaged or have another version.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        match bytes.split_first() {
            Some((&VERSION, json)) => Ok(serde_json::from_slice(json)?),
            Some((found, _)) => Err(io::Error::other(format!(
                "the mount's state has version {found}, but this build reads version {VERSION}; unmount and mount again"
            ))),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// The client's own record.
    #[must_use]
    pub fn client(&self) -> &[u8] {
        &self.client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        "\x01",
        r#"{"client":[9],"handles":[{"ino":5,"handle":6,"synchronous":true,"uses_cache":true,"has_direct_writer":false}],"#,
        r#""locks":{"owners":[[5,6,18446744073709551615]],"flocks":[{"handle":6,"independent":true,"held":false}],"closing":[[5,6]],"#,
        r#""waits":[{"request":8,"tid":3,"ino":5,"handle":6,"owner":7,"lock":[0,9,1,3],"is_flock":false}]},"#,
        r#""files":[5],"directories":[[4,1,[255]]],"reported_losses":2,"token":null}"#
    );

    #[test]
    fn version_1_keeps_its_encoding() {
        assert_eq!(
            Record::decode(GOLDEN.as_bytes()).unwrap().encode(),
            GOLDEN.as_bytes()
        );
    }

    #[test]
    fn a_mutated_record_is_refused_or_round_trips() {
        for index in 0..GOLDEN.len() {
            for byte in *b"\0\xff9-e,\"\\[]{}" {
                let mut bytes = GOLDEN.as_bytes().to_vec();
                bytes[index] = byte;
                if let Ok(record) = Record::decode(&bytes) {
                    assert_eq!(Record::decode(&record.encode()).unwrap(), record);
                }
            }
        }
    }

    #[test]
    fn newer_and_truncated_records_are_refused() {
        let newer = Record::decode(GOLDEN.replace('\x01', "\x02").as_bytes());
        assert!(newer.unwrap_err().to_string().contains("version 2"));
        for len in 0..GOLDEN.len() {
            assert!(Record::decode(&GOLDEN.as_bytes()[..len]).is_err());
        }
    }
}
