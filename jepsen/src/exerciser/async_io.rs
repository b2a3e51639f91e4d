//! Native aio and io_uring, one request at a time.
#![expect(
    unsafe_code,
    reason = "the kernel uses a buffer after the submitting call returns"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use io_uring::{IoUring, opcode, types};
use nix::errno::Errno;
use nix::libc;

/// The values are `IOCB_CMD_PREAD` and `IOCB_CMD_PWRITE`.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read = 0,
    Write = 1,
}

/// The queues of a process, set up at their first use. The aio context lasts until the process exits.
#[derive(Default)]
pub(super) struct Queues {
    aio_context: libc::c_ulong,
    ring: Option<IoUring>,
}

pub(super) fn has_uring() -> bool {
    IoUring::new(1).is_ok()
}

/// Decodes a byte count or a negated error number.
fn completion(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}

impl Queues {
    pub(super) fn aio(
        &mut self,
        direction: Direction,
        file: &File,
        buffer: &mut [u8],
        offset: u64,
    ) -> io::Result<usize> {
        const ONE: libc::c_long = 1;
        if self.aio_context == 0 {
            // SAFETY: the kernel writes one context ID.
            Errno::result(unsafe {
                libc::syscall(libc::SYS_io_setup, ONE, &raw mut self.aio_context)
            })?;
        }
        // SAFETY: the structure has only integers.
        let mut request: libc::iocb = unsafe { std::mem::zeroed() };
        request.aio_lio_opcode = direction as u16;
        request.aio_fildes = file.as_raw_fd().cast_unsigned();
        request.aio_buf = buffer.as_mut_ptr() as u64;
        request.aio_nbytes = buffer.len() as u64;
        request.aio_offset = offset.cast_signed();
        let (context, requests) = (self.aio_context, [&raw mut request]);
        // SAFETY: the buffer stays borrowed until the request has completed.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_io_submit, context, ONE, requests.as_ptr())
        })?;
        let (mut event, no_timeout) = ([0_i64; 4], std::ptr::null::<libc::timespec>());
        // SAFETY: `event` has the layout of one `struct io_event`.
        while unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                context,
                ONE,
                ONE,
                &raw mut event,
                no_timeout,
            )
        } < 0
        {
            assert_eq!(Errno::last(), Errno::EINTR, "io_getevents failed");
        }
        let [_, _, result, _] = event;
        completion(i32::try_from(result).map_err(io::Error::other)?)
    }

    pub(super) fn uring(
        &mut self,
        direction: Direction,
        file: &File,
        buffer: &mut [u8],
        offset: u64,
    ) -> io::Result<usize> {
        let ring = match &mut self.ring {
            Some(ring) => ring,
            empty => empty.insert(IoUring::new(1)?),
        };
        let length = u32::try_from(buffer.len()).map_err(io::Error::other)?;
        let (fd, address) = (types::Fd(file.as_raw_fd()), buffer.as_mut_ptr());
        let request = match direction {
            Direction::Read => opcode::Read::new(fd, address, length)
                .offset(offset)
                .build(),
            Direction::Write => opcode::Write::new(fd, address, length)
                .offset(offset)
                .build(),
        };
        // SAFETY: the buffer stays borrowed until the request has completed.
        unsafe { ring.submission().push(&request) }.map_err(io::Error::other)?;
        loop {
            if let Err(error) = ring.submit_and_wait(1) {
                assert_eq!(
                    error.kind(),
                    io::ErrorKind::Interrupted,
                    "io_uring_enter failed"
                );
            }
            if let Some(entry) = ring.completion().next() {
                return completion(entry.result());
            }
        }
    }
}
