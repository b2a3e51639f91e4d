//! Reads the buffer of a thread that waits in write(2), to restore the bytes that the kernel has zeroed in its request.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use procfs::process::Syscall;

use crate::process::{proc_files, signals};

/// If the kernel zeroes a page while it copies a request from it, single cache lines can escape.
const CACHE_LINE_BYTES: usize = 64;
/// `UIO_MAXIOV`
const SEGMENTS_MAX: u64 = 1024;

/// Whether the bytes at this file offset have only zeros in some cache line.
pub(crate) fn looks_zeroed(offset: u64, bytes: &[u8]) -> bool {
    let skipped = usize::try_from(offset % CACHE_LINE_BYTES as u64).expect("it is small");
    let (first, rest) = bytes.split_at(bytes.len().min(CACHE_LINE_BYTES - skipped));
    let mut lines = std::iter::once(first).chain(rest.chunks(CACHE_LINE_BYTES));
    lines.any(|line| line.iter().all(|byte| *byte == 0))
}

/// The system call behind a WRITE request.
pub(crate) struct WriteCall {
    pub(crate) tid: u32,
    /// The file's st_ino.
    pub(crate) inode: u64,
    pub(crate) is_append: bool,
}

impl WriteCall {
    /// The caller's bytes for this file offset. They must match those that were `received` as anything but zero.
    ///
    /// It fails for appends, splice(2) and asynchronous I/O, and without the right to trace the thread.
    pub(crate) fn original(&self, offset: u64, received: &[u8]) -> io::Result<Vec<u8>> {
        let Some(Syscall::Blocked {
            syscall_number,
            argument_registers,
            ..
        }) = signals::settled_call(self.tid)
        else {
            return Err(io::Error::other("its system call is not visible"));
        };
        let call = libc::c_long::try_from(i128::from(syscall_number)).map_err(io::Error::other)?;
        let original = self.read(call, argument_registers, offset, received.len())?;
        let matches = |(own, sent): (&u8, &u8)| *sent == 0 || own == sent;
        match original.iter().zip(received).all(matches) {
            true => Ok(original),
            false => Err(io::Error::other("its buffer has other bytes")),
        }
    }

    fn read(
        &self,
        call: libc::c_long,
        [descriptor, address, count, position, _, flags]: [u64; 6],
        offset: u64,
        length: usize,
    ) -> io::Result<Vec<u8>> {
        let append = u64::from(libc::RWF_APPEND.cast_unsigned());
        if self.is_append || (call == libc::SYS_pwritev2 && flags & append != 0) {
            return Err(io::Error::other("the start of an append is unknown"));
        }
        let position = match call {
            libc::SYS_write | libc::SYS_writev => None,
            // With -1, pwritev2(2) uses the descriptor's position.
            libc::SYS_pwrite64 | libc::SYS_pwritev | libc::SYS_pwritev2 => {
                Some(position).filter(|it| *it != u64::MAX)
            }
            _ => return Err(io::Error::other("its system call has no buffer")),
        };
        let current = self.position_of(descriptor);
        let current = current.ok_or_else(|| io::Error::other("it writes to another file"))?;
        let start = position.unwrap_or(current);
        let memory = File::open(format!("/proc/{}/mem", self.tid))?;
        let segments = match call {
            libc::SYS_write | libc::SYS_pwrite64 => vec![(address, count)],
            _ => segments(&memory, address, count)?,
        };
        let (mut bytes, mut skip) = (Vec::new(), offset.wrapping_sub(start));
        for (address, size) in segments {
            let available = usize::try_from(size.saturating_sub(skip)).unwrap_or(usize::MAX);
            let mut part = vec![0; available.min(length - bytes.len())];
            memory.read_exact_at(&mut part, address.saturating_add(skip))?;
            bytes.extend(part);
            skip = skip.saturating_sub(size);
        }
        match bytes.len() == length {
            true => Ok(bytes),
            false => Err(io::Error::other("it writes to another range")),
        }
    }

    /// A descriptor's position, which advances only when the call returns. `None` if it belongs to another file.
    fn position_of(&self, descriptor: u64) -> Option<u64> {
        let info = proc_files::text(self.tid, &format!("fdinfo/{descriptor}"))?;
        let field = |name: &str| {
            let value = info.lines().find_map(|line| line.strip_prefix(name))?;
            value.trim().parse::<u64>().ok()
        };
        field("pos:").filter(|_| field("ino:") == Some(self.inode))
    }
}

/// The addresses and sizes in an array of `iovec`.
#[expect(clippy::host_endian_bytes, reason = "the caller runs on this host")]
fn segments(memory: &File, address: u64, count: u64) -> io::Result<Vec<(u64, u64)>> {
    let word = |index: u64| {
        let mut bytes = [0; 8];
        memory.read_exact_at(&mut bytes, address.saturating_add(8 * index))?;
        io::Result::Ok(u64::from_ne_bytes(bytes))
    };
    (0..count.min(SEGMENTS_MAX))
        .map(|index| Ok((word(2 * index)?, word(2 * index + 1)?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::io::Seek as _;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn only_a_whole_cache_line_or_its_part_in_the_request_looks_zeroed() {
        let bytes = [&[1; 4][..], &[0; 64], &[1; 4]].concat();
        assert!(looks_zeroed(60, &bytes));
        assert!(!looks_zeroed(61, &bytes));
        assert!(looks_zeroed(63, &[0, 1]) && looks_zeroed(63, &[1, 0]));
        assert!(!looks_zeroed(62, &[0, 1]));
    }

    #[test]
    fn a_range_of_the_file_is_found_in_each_kind_of_buffer() {
        let mut file = File::open("/proc/self/exe").unwrap();
        file.seek_relative(10).unwrap();
        let mut call = WriteCall {
            tid: std::process::id(),
            inode: file.metadata().unwrap().ino(),
            is_append: false,
        };
        let descriptor = u64::try_from(file.as_raw_fd()).unwrap();
        if call.position_of(descriptor).is_none() {
            return polyfs_seeds::skip("fdinfo has no inode number before Linux 5.14");
        }
        let text = b"abcdefgh";
        let address = text.as_ptr().expose_provenance() as u64;
        let vector = [address + 5, 3, address, 0, address, 5];
        let vector = vector.as_ptr().expose_provenance() as u64;
        let read = |call: &WriteCall, number, [address, count, position]: [u64; 3], offset| {
            let arguments = [descriptor, address, count, position, 0, 0];
            let bytes = call.read(number, arguments, offset, 4).ok()?;
            String::from_utf8(bytes).ok()
        };
        for (number, arguments, offset, expected) in [
            (libc::SYS_write, [address, 8, 99], 12, Some("cdef")),
            (libc::SYS_write, [address, 8, 99], 9, None),
            (libc::SYS_write, [address, 8, 99], 15, None),
            (libc::SYS_pwrite64, [address, 8, 99], 103, Some("efgh")),
            (libc::SYS_writev, [vector, 3, 99], 11, Some("ghab")),
            (libc::SYS_pwritev, [vector, 3, 99], 103, Some("bcde")),
            (libc::SYS_pwritev2, [vector, 3, u64::MAX], 10, Some("fgha")),
            (libc::SYS_splice, [address, 8, 10], 10, None),
        ] {
            assert_eq!(read(&call, number, arguments, offset).as_deref(), expected);
        }
        let append = u64::from(libc::RWF_APPEND.cast_unsigned());
        let arguments = [descriptor, vector, 3, 0, 0, append];
        assert!(call.read(libc::SYS_pwritev2, arguments, 0, 4).is_err());
        call.is_append = true;
        assert_eq!(read(&call, libc::SYS_write, [address, 8, 0], 10), None);
        (call.is_append, call.inode) = (false, call.inode + 1);
        assert_eq!(read(&call, libc::SYS_write, [address, 8, 0], 10), None);
    }
}
