//! The few FUSE messages that are built or parsed without fuser (linux/fuse.h).

#![expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use crate::saved::record::{LockWait, Protocol};

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const STATFS: u32 = 17;
const INIT: u32 = 26;
const SETLKW: u32 = 33;
const INTERRUPT: u32 = 36;
pub(super) const DESTROY: u32 = 38;
const BATCH_FORGET: u32 = 42;
pub(super) const SYNCFS: u32 = 50;
const NOTIFY_RESEND: u32 = 7;

const MAJOR: u32 = 7;
const ROOT: u64 = 1;
const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: u32 = 16;
/// Of requests that the kernel has not sent. Its own IDs are even.
const OWN_REQUEST: u64 = u64::MAX;

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

fn word_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn request(opcode: u32, id: u64, ino: u64, tid: u32, body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(REQUEST_HEADER_BYTES + body.len()).expect("bodies are short");
    [
        &words(&[len, opcode])[..],
        &id.to_ne_bytes(),
        &ino.to_ne_bytes(),
        &words(&[0, 0, tid, 0]),
        body,
    ]
    .concat()
}

pub(super) fn init(protocol: Protocol) -> Vec<u8> {
    const READ_AHEAD: u32 = 128 << 10;
    // Without this flag, which fuser omits from the offer, the upper half is ignored.
    let offer = protocol.capabilities | fuser::InitFlags::FUSE_INIT_EXT.bits();
    let half = |shift: u32| u32::try_from(offer >> shift & 0xffff_ffff).expect("it is masked");
    let mut body = words(&[MAJOR, protocol.minor, READ_AHEAD, half(0), half(32)]);
    body.resize(64, 0);
    request(INIT, OWN_REQUEST, 0, 0, &body)
}

/// `flags` and `flags2` of a reply to INIT.
pub(super) fn accepted_capabilities(reply: &[u8]) -> u64 {
    let half = |offset: usize| {
        u64::from(word_at(reply, REPLY_HEADER_BYTES as usize + offset).unwrap_or(0))
    };
    half(12) | half(32) << 32
}

pub(super) fn statfs(tid: u32) -> Vec<u8> {
    request(STATFS, OWN_REQUEST, ROOT, tid, &[])
}

pub(super) fn lock_wait(wait: &LockWait) -> Vec<u8> {
    let (start, end, typ, pid) = wait.lock;
    let mut body = [wait.handle, wait.owner, start, end]
        .map(u64::to_ne_bytes)
        .concat();
    body.extend(words(&[typ.cast_unsigned(), pid, wait.is_flock.into(), 0]));
    request(SETLKW, wait.request, wait.ino, wait.tid, &body)
}

/// Makes the kernel queue again every request that was read and has no reply.
pub(super) fn resend() -> Vec<u8> {
    words(&[REPLY_HEADER_BYTES, NOTIFY_RESEND, 0, 0])
}

pub(super) fn opcode(request: &[u8]) -> Option<u32> {
    word_at(request, 4)
}

/// The reply EIO, if the request takes a reply. The LOOKUP of a name in `kept` gets ENOMEM, which detaches no mount.
pub(super) fn failure(request: &[u8], kept: &LazyCell<BTreeSet<OsString>>) -> Option<Vec<u8>> {
    let name = request
        .get(REQUEST_HEADER_BYTES..)?
        .split(|it| *it == 0)
        .next()?;
    let errno = match opcode(request)? {
        FORGET | BATCH_FORGET | INTERRUPT => return None,
        LOOKUP if kept.contains(OsStr::from_bytes(name)) => libc::ENOMEM,
        _ => libc::EIO,
    };
    let head = words(&[REPLY_HEADER_BYTES, (-errno).cast_unsigned()]);
    Some([&head[..], request.get(8..16)?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_marks_its_upper_flags_as_present() {
        let init = init(Protocol {
            minor: 41,
            capabilities: 1 << 36,
        });
        let flags = [12, 16].map(|at| word_at(&init, REQUEST_HEADER_BYTES + at));
        assert_eq!(flags, [Some(1 << 30), Some(1 << 4)]);
    }

    #[test]
    fn only_requests_that_take_a_reply_are_failed() {
        let kept: LazyCell<_> = LazyCell::new(|| BTreeSet::from([OsString::from("uploads")]));
        let failure = |request: &[u8]| failure(request, &kept);
        for (name, errno) in [(b"uploads\0", libc::ENOMEM), (b"another\0", libc::EIO)] {
            let reply = failure(&request(LOOKUP, 40, ROOT, 7, name)).unwrap();
            assert_eq!(word_at(&reply, 4).unwrap().cast_signed(), -errno);
        }
        let reply = failure(&request(STATFS, 42, ROOT, 7, &[])).unwrap();
        assert_eq!(word_at(&reply, 4).unwrap().cast_signed(), -libc::EIO);
        assert_eq!(reply[8..], 42_u64.to_ne_bytes());
        assert_eq!(failure(&request(FORGET, 44, ROOT, 0, &[0; 8])), None);
        assert_eq!(failure(&[0; 9]), None);
    }
}
