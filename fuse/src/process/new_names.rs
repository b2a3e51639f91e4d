//! Which name a waiting thread is creating, from its system call's arguments. A LOOKUP does not carry its intent.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use procfs::process::Syscall;

use crate::process::signals;

const PATH_BYTES_MAX: u64 = 4096;

/// Whether a thread is known to be creating a path that ends in `name`. It can block behind the process's page faults.
pub(crate) fn is_creating(tid: u32, name: &str) -> bool {
    blocked_call(tid)
        .and_then(|(call, arguments)| new_path(tid, call, arguments))
        .is_some_and(|path| ends_with(&path, name.as_ref()))
}

/// Whether a thread is renaming something to a path that ends in `name`, if procfs shows it. It can block likewise.
pub(crate) fn is_renaming_to(tid: u32, name: &OsStr) -> Option<bool> {
    let (call, arguments) = blocked_call(tid)?;
    match call {
        libc::SYS_renameat | libc::SYS_renameat2 => {}
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rename => {}
        _ => return Some(false),
    }
    Some(ends_with(&new_path(tid, call, arguments)?, name))
}

fn ends_with(path: &[u8], name: &OsStr) -> bool {
    Path::new(OsStr::from_bytes(path)).ends_with(name)
}

/// The number and arguments of the system call in which a thread waits.
fn blocked_call(tid: u32) -> Option<(libc::c_long, [u64; 6])> {
    let Syscall::Blocked {
        syscall_number,
        argument_registers,
        ..
    } = signals::settled_call(tid)?
    else {
        return None;
    };
    let call = libc::c_long::try_from(i128::from(syscall_number)).ok()?;
    Some((call, argument_registers))
}

#[expect(clippy::host_endian_bytes, reason = "the caller runs on this host")]
fn new_path(tid: u32, call: libc::c_long, arguments: [u64; 6]) -> Option<Vec<u8>> {
    let memory = || File::open(format!("/proc/{tid}/mem")).ok();
    let creates = |flags: u64| flags & u64::from(libc::O_CREAT.cast_unsigned()) != 0;
    let index: usize = match call {
        libc::SYS_mkdirat | libc::SYS_mknodat => 1,
        libc::SYS_symlinkat => 2,
        libc::SYS_linkat | libc::SYS_renameat | libc::SYS_renameat2 => 3,
        libc::SYS_openat if creates(arguments[2]) => 1,
        libc::SYS_openat2 => {
            let mut flags = [0; 8];
            memory()?.read_exact_at(&mut flags, arguments[2]).ok()?;
            creates(u64::from_ne_bytes(flags)).then_some(1)?
        }
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mkdir | libc::SYS_mknod | libc::SYS_creat => 0,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_symlink | libc::SYS_link | libc::SYS_rename => 1,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open if creates(arguments[1]) => 0,
        _ => return None,
    };
    let (mut memory, mut path) = (memory()?, Vec::new());
    memory.seek(SeekFrom::Start(arguments[index])).ok()?;
    // Reading past the path's end could fault in a page of this very mount.
    let mut bytes = BufReader::with_capacity(1, memory.take(PATH_BYTES_MAX));
    bytes.read_until(0, &mut path).ok()?;
    path.pop();
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_path_that_a_call_creates_is_read() {
        let [old, new] = [c"old", c"dir/new"].map(|it| it.as_ptr().expose_provenance() as u64);
        let path =
            |call, [a, b, c, d]: [u64; 4]| new_path(std::process::id(), call, [a, b, c, d, 0, 0]);
        let create = u64::from(libc::O_CREAT.cast_unsigned());
        for (call, arguments) in [
            (libc::SYS_mkdirat, [0, new, 0, 0]),
            (libc::SYS_symlinkat, [old, 0, new, 0]),
            (libc::SYS_renameat2, [0, old, 0, new]),
            (libc::SYS_openat, [0, new, create, 0]),
        ] {
            assert_eq!(path(call, arguments).unwrap(), b"dir/new");
        }
        assert_eq!(path(libc::SYS_openat, [0, new, 0, 0]), None);
        assert_eq!(path(libc::SYS_mkdirat, [0; 4]), None);
        assert!(!is_creating(0, "new"));
        assert_eq!(is_renaming_to(0, "new".as_ref()), None);
    }
}
