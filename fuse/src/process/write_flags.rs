//! Finds the flags of pwritev2(2) that FUSE does not pass on.

use procfs::process::Syscall;

use crate::process::signals;

/// Linux 6.9
const RWF_NOAPPEND: u64 = 0x20;

/// System calls that write, and take no such flags.
const PLAIN_WRITES: [libc::c_long; 7] = [
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_splice,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
];

/// Whether a thread's write appends, on a descriptor that `has_append_flag` or not.
///
/// `None` for asynchronous I/O, and without the right to trace the thread.
pub(crate) fn appends(tid: u32, has_append_flag: bool) -> Option<bool> {
    let Syscall::Blocked {
        syscall_number,
        argument_registers: [.., flags],
        ..
    } = signals::settled_call(tid)?
    else {
        return None;
    };
    let call = libc::c_long::try_from(i128::from(syscall_number)).ok()?;
    decide(call, flags, has_append_flag)
}

fn decide(call: libc::c_long, flags: u64, has_append_flag: bool) -> Option<bool> {
    if call != libc::SYS_pwritev2 {
        return PLAIN_WRITES.contains(&call).then_some(has_append_flag);
    }
    let append = u64::from(libc::RWF_APPEND.cast_unsigned());
    Some(flags & append != 0 || (has_append_flag && flags & RWF_NOAPPEND == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pwritev2_overrides_the_descriptor() {
        for has_flag in [false, true] {
            assert_eq!(decide(libc::SYS_pwritev2, 0, has_flag), Some(has_flag));
            assert_eq!(decide(libc::SYS_pwritev2, 0x10, has_flag), Some(true));
            assert_eq!(decide(libc::SYS_pwritev2, 0x20, has_flag), Some(false));
            assert_eq!(decide(libc::SYS_pwritev, 0x30, has_flag), Some(has_flag));
            assert_eq!(decide(libc::SYS_io_submit, 0, has_flag), None);
        }
    }
}
