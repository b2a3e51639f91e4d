//! Which signal a waiting thread has pending, from proc(5). The kernel's INTERRUPT does not say.

use std::sync::LazyLock;

use polyfs_core::client::port::Signal;

/// Requests to stop a program.
const TERMINATE: u64 = bit(libc::SIGINT) | bit(libc::SIGTERM) | bit(libc::SIGQUIT);
/// Signals whose handlers may implement a timeout or a shutdown.
const HANDLED: u64 =
    bit(libc::SIGALRM) | bit(libc::SIGHUP) | bit(libc::SIGUSR1) | bit(libc::SIGUSR2);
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

/// Whether /proc belongs to this process's PID namespace, in which the kernel numbers callers.
static PROC_IS_OURS: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_link("/proc/self")
        .is_ok_and(|pid| pid.to_str() == Some(&std::process::id().to_string()))
});

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

fn read(tid: u32, file: &str) -> Option<String> {
    let bytes = PROC_IS_OURS
        .then(|| std::fs::read(format!("/proc/{tid}/{file}")))?
        .ok()?;
    // A thread's name need not be UTF-8.
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The most urgent signal that a thread has pending.
pub(crate) fn pending(tid: u32) -> Signal {
    read(tid, "status")
        .and_then(|status| classify(&status))
        .unwrap_or(Signal::Unknown)
}

/// Whether a thread is in read(2) or a similar call, rather than in a page fault.
pub(crate) fn is_reading(tid: u32) -> bool {
    is_in(tid, &READS)
}

/// Whether a thread is in fsync(2) or a similar call, rather than at the end of a synchronous write.
pub(crate) fn is_syncing(tid: u32) -> bool {
    is_in(
        tid,
        &[libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_msync],
    )
}

/// Whether a thread is known to be in one of these system calls.
pub(crate) fn is_in(tid: u32, system_calls: &[libc::c_long]) -> bool {
    let number = read(tid, "syscall").and_then(|line| line.split(' ').next()?.parse().ok());
    number.is_some_and(|number| system_calls.contains(&number))
}

fn classify(status: &str) -> Option<Signal> {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let mask = |name| u64::from_str_radix(field(name)?.trim(), 16).ok();
    let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")? & !mask("SigIgn:")?;
    Some(if pending & !mask("SigCgt:")? & !SURVIVED != 0 {
        Signal::Fatal
    } else if pending & TERMINATE != 0 {
        Signal::Terminate
    } else if pending & HANDLED != 0 {
        Signal::Handled
    } else {
        Signal::Routine
    })
}

/// Whether a thread is exiting: it has given up its memory, which it does before it closes its files.
pub(crate) fn is_exiting(tid: u32) -> bool {
    read(tid, "status").is_some_and(|status| !status.contains("\nVmSize:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_classified_by_its_effect() {
        for (signal, blocked, caught, expected) in [
            (libc::SIGKILL, 0, 0, Signal::Fatal),
            (libc::SIGQUIT, 0, 0, Signal::Fatal),
            (libc::SIGINT, 0, u64::MAX, Signal::Terminate),
            (libc::SIGINT, u64::MAX, 0, Signal::Routine),
            (libc::SIGALRM, 0, u64::MAX, Signal::Handled),
            (libc::SIGURG, 0, u64::MAX, Signal::Routine),
            (libc::SIGPROF, 0, u64::MAX, Signal::Routine),
            (libc::SIGTSTP, 0, 0, Signal::Routine),
        ] {
            let shared = bit(signal);
            let status = format!(
                "SigPnd:\t0\nShdPnd:\t{shared:x}\nSigBlk:\t{blocked:x}\nSigIgn:\t0\nSigCgt:\t{caught:x}\n"
            );
            assert_eq!(classify(&status), Some(expected), "signal {signal}");
        }
    }

    #[test]
    fn a_caller_in_another_pid_namespace_is_unknown() {
        assert_eq!(pending(0), Signal::Unknown);
        assert!(!is_exiting(0) && !is_reading(0));
        assert!(!is_exiting(std::process::id()));
    }
}
