//! Which signal a waiting thread has pending, from proc(5). The kernel's INTERRUPT does not say.

use polyfs_client::port::Signal;
use procfs::process::{Status, Syscall};

use crate::process::proc_files::read;

/// Signals whose handlers may implement a timeout or a shutdown.
const HANDLED: u64 = bit(libc::SIGALRM)
    | bit(libc::SIGHUP)
    | bit(libc::SIGINT)
    | bit(libc::SIGUSR1)
    | bit(libc::SIGUSR2);
/// Signals whose default action does not end the process (signal(7)).
const SURVIVED: u64 = bit(libc::SIGCHLD)
    | bit(libc::SIGURG)
    | bit(libc::SIGWINCH)
    | bit(libc::SIGCONT)
    | bit(libc::SIGSTOP)
    | bit(libc::SIGTSTP)
    | bit(libc::SIGTTIN)
    | bit(libc::SIGTTOU);

/// System calls that pass the error of a READ on to the program.
const READS: [libc::c_long; 8] = [
    libc::SYS_read,
    libc::SYS_pread64,
    libc::SYS_readv,
    libc::SYS_preadv,
    libc::SYS_preadv2,
    libc::SYS_sendfile,
    libc::SYS_splice,
    libc::SYS_copy_file_range,
];

/// System calls that change nothing.
const QUERIES: &[libc::c_long] = &[
    libc::SYS_chdir,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_fgetxattr,
    libc::SYS_fstat,
    libc::SYS_getdents64,
    libc::SYS_getxattr,
    libc::SYS_lgetxattr,
    libc::SYS_listxattr,
    libc::SYS_llistxattr,
    libc::SYS_newfstatat,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_preadv2,
    libc::SYS_read,
    libc::SYS_readlinkat,
    libc::SYS_readv,
    libc::SYS_statx,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_access,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lstat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_stat,
];

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// The signals that ask a program to stop, even if it handles them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StopSignals(u64);

impl StopSignals {
    /// PostgreSQL sends SIGINT to cancel a query or to request a checkpoint, and panics if that fails an fsync.
    pub(crate) const DATABASE: Self = Self(bit(libc::SIGTERM) | bit(libc::SIGQUIT));
    pub(crate) const ALL: Self = Self(Self::DATABASE.0 | bit(libc::SIGINT));
}

/// The most urgent signal that a thread has pending.
pub(crate) fn pending(tid: u32, stops: StopSignals) -> Signal {
    read(tid, "status").map_or(Signal::Unknown, |status| classify(&status, stops))
}

/// A thread's status, unless it is outside this PID namespace.
pub(crate) fn status(tid: u32) -> Option<Status> {
    read(tid, "status")
}

/// Whether a thread is in read(2) or a similar call, rather than in a page fault.
pub(crate) fn is_reading(tid: u32) -> bool {
    is_in(tid, &READS)
}

/// Whether a thread's system call changes nothing. The lookups of a rename are queries too, but not its system call.
pub(crate) fn is_querying(tid: u32) -> bool {
    const CHANGES: u64 = (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) as u64;
    let call = read(tid, "syscall");
    let Some(Syscall::Blocked {
        argument_registers, ..
    }) = call
    else {
        return false;
    };
    (is_one_of(call, &[libc::SYS_openat]) && argument_registers[2] & CHANGES == 0)
        || is_one_of(call, QUERIES)
}

/// Whether a thread is in fsync(2) or a similar call, rather than at the end of a synchronous write.
pub(crate) fn is_syncing(tid: u32) -> bool {
    is_in(
        tid,
        &[libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_msync],
    )
}

/// Whether this process can see a thread's system calls.
pub(crate) fn is_traceable(tid: u32) -> bool {
    read::<Syscall>(tid, "syscall").is_some()
}

/// Whether a thread is known to be in one of these system calls.
fn is_in(tid: u32, system_calls: &[libc::c_long]) -> bool {
    is_one_of(read(tid, "syscall"), system_calls)
}

fn is_one_of(call: Option<Syscall>, system_calls: &[libc::c_long]) -> bool {
    let Some(Syscall::Blocked { syscall_number, .. }) = call else {
        return false;
    };
    system_calls
        .iter()
        .any(|number| i128::from(*number) == i128::from(syscall_number))
}

/// [`is_in`] for a request that has just arrived.
pub(crate) fn waits_in(tid: u32, system_calls: &[libc::c_long]) -> bool {
    is_one_of(settled_call(tid), system_calls)
}

/// The system call behind a request that has just arrived. Its thread shows none until it has gone to sleep.
pub(crate) fn settled_call(tid: u32) -> Option<Syscall> {
    for doublings in 0..11 {
        let call = read(tid, "syscall");
        if !matches!(call, Some(Syscall::Running)) {
            return call;
        }
        std::thread::sleep(std::time::Duration::from_micros(50 << doublings));
    }
    read(tid, "syscall")
}

fn classify(status: &Status, stops: StopSignals) -> Signal {
    let pending = (status.sigpnd | status.shdpnd) & !status.sigblk & !status.sigign;
    if pending & !status.sigcgt & !SURVIVED != 0 {
        Signal::Fatal
    } else if pending & stops.0 != 0 {
        Signal::Terminate
    } else if pending & HANDLED != 0 {
        Signal::Handled
    } else {
        Signal::Routine
    }
}

/// Whether a thread is exiting: it has given up its memory, which it does before it closes its files.
pub(crate) fn is_exiting(tid: u32) -> bool {
    read(tid, "status").is_some_and(|status: Status| status.vmsize.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_classified_by_its_effect() {
        for (signal, blocked, caught, expected) in [
            (libc::SIGKILL, 0, 0, Signal::Fatal),
            (libc::SIGQUIT, 0, 0, Signal::Fatal),
            (libc::SIGINT, 0, 0, Signal::Fatal),
            (libc::SIGTERM, 0, u64::MAX, Signal::Terminate),
            (libc::SIGINT, 0, u64::MAX, Signal::Terminate),
            (libc::SIGINT, u64::MAX, 0, Signal::Routine),
            (libc::SIGALRM, 0, u64::MAX, Signal::Handled),
            (libc::SIGURG, 0, u64::MAX, Signal::Routine),
            (libc::SIGPROF, 0, u64::MAX, Signal::Routine),
            (libc::SIGTSTP, 0, 0, Signal::Routine),
        ] {
            let mut status: Status = read(std::process::id(), "status").unwrap();
            (status.sigpnd, status.shdpnd) = (0, bit(signal));
            (status.sigblk, status.sigign, status.sigcgt) = (blocked, 0, caught);
            assert_eq!(classify(&status, StopSignals::ALL), expected, "{signal}");
            let on_database = match (signal, expected) {
                (libc::SIGINT, Signal::Terminate) => Signal::Handled,
                _ => expected,
            };
            assert_eq!(classify(&status, StopSignals::DATABASE), on_database);
        }
    }

    #[test]
    fn a_caller_in_another_pid_namespace_is_unknown() {
        assert_eq!(pending(0, StopSignals::ALL), Signal::Unknown);
        assert!(!is_exiting(0) && !is_reading(0));
        assert!(!is_exiting(std::process::id()));
    }
}
