//! Reads the procfs files of the threads that call into a mount.

use std::sync::LazyLock;

use procfs::FromRead;
use procfs::process::{Process, Status};

/// Whether /proc belongs to this process's PID namespace, in which the kernel numbers callers.
static PROC_IS_OURS: LazyLock<bool> = LazyLock::new(|| {
    Process::myself().is_ok_and(|process| u32::try_from(process.pid) == Ok(std::process::id()))
});

pub(crate) fn shows_callers() -> bool {
    *PROC_IS_OURS
}

/// Parses `/proc/TID/FILE`. Returns `None` if the thread is gone or not visible.
pub(crate) fn read<T: FromRead>(tid: u32, file: &str) -> Option<T> {
    T::from_read(text(tid, file)?.as_bytes()).ok()
}

pub(crate) fn text(tid: u32, file: &str) -> Option<String> {
    let bytes = PROC_IS_OURS
        .then(|| std::fs::read(format!("/proc/{tid}/{file}")))?
        .ok()?;
    // A thread's name need not be UTF-8, which the parsers require.
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Whether a sleeping thread is known to be inside this kernel function. Needs CAP_SYS_ADMIN.
pub(crate) fn is_inside(tid: u32, function: &str) -> bool {
    text(tid, "stack").is_some_and(|stack| stack.contains(function))
}

/// A thread's state, as one letter. Reads `status`, because `stat` takes a lock that execve(2) holds during file I/O.
pub(crate) fn state(tid: u32) -> Option<char> {
    read::<Status>(tid, "status")?.state.chars().next()
}

/// A thread's process and name. It runs for each traced call, so it parses only those two lines.
pub(crate) fn pid_and_name(tid: u32) -> Option<(u32, String)> {
    let status = text(tid, "status")?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    Some((
        field("Tgid:\t")?.parse().ok()?,
        field("Name:\t")?.to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_whose_name_is_not_utf8_is_visible() {
        let thread = std::thread::spawn(|| {
            std::fs::write("/proc/thread-self/comm", b"a\xff:\n) b").unwrap();
            let own = std::fs::read_link("/proc/thread-self").unwrap();
            let tid = own.file_name().unwrap().to_str().unwrap().parse().unwrap();
            assert!(
                read::<Status>(tid, "status")
                    .unwrap()
                    .state
                    .starts_with('R')
            );
            assert_eq!(pid_and_name(tid).unwrap().0, std::process::id());
            // It is in read(2) while it reads its own `syscall` file.
            assert!(crate::process::signals::is_reading(tid));
        });
        thread.join().unwrap();
    }
}
