//! Which name a waiting thread is creating, from its system call's arguments. A LOOKUP does not carry its intent.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use fuser::INodeNo;
use procfs::process::Syscall;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use crate::process::signals;

const PATH_BYTES_MAX: u64 = 4096;
const WALK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a thread is known to be creating a path that ends in `name`. It can block behind the process's page faults.
pub(crate) fn is_creating(tid: u32, name: &str) -> bool {
    blocked_call(tid)
        .and_then(|(call, arguments)| new_path(tid, call, arguments))
        .is_some_and(|path| ends_with(&path, name.as_ref()))
}

/// Whether a thread is renaming something to `name` in `directory`, if procfs shows it. It can block likewise.
pub(crate) fn is_renaming_to(tid: u32, directory: INodeNo, name: &OsStr) -> Option<bool> {
    let (call, arguments) = blocked_call(tid)?;
    let (base, source) = match call {
        libc::SYS_renameat | libc::SYS_renameat2 => (descriptor(arguments[0]), arguments[1]),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rename => (None, arguments[0]),
        _ => return Some(false),
    };
    if !ends_with(&new_path(tid, call, arguments)?, name) {
        return Some(false);
    }
    // A file may keep its name, and then only the directory tells the source from the target.
    let source = read_path(tid, source).filter(|it| ends_with(it, name));
    Some(source.and_then(|it| parent_inode(tid, base, &it)) != Some(directory))
}

/// The descriptor in a register. `AT_FDCWD` is negative.
fn descriptor(register: u64) -> Option<u32> {
    let low = u32::try_from(register & u64::from(u32::MAX)).ok();
    low.filter(|it| it.cast_signed() >= 0)
}

/// The directory that contains a thread's `path`, which is relative to the descriptor `base` or to its working directory.
fn parent_inode(tid: u32, base: Option<u32>, path: &[u8]) -> Option<INodeNo> {
    let path = Path::new(OsStr::from_bytes(path)).parent()?;
    let path = match (path.strip_prefix("/"), base) {
        (Ok(path), _) => Path::new(&format!("/proc/{tid}/root")).join(path),
        (Err(_), Some(base)) => Path::new(&format!("/proc/{tid}/fd/{base}")).join(path),
        (Err(_), None) => Path::new(&format!("/proc/{tid}/cwd")).join(path),
    };
    // The walk may need a directory that the rename has locked until this request is answered.
    let (sender, receiver) = mpsc::channel();
    polyfs_threads::SHARED.run(Box::new(move || {
        let flags = AtFlags::STATX_DONT_SYNC;
        _ = sender.send(rustix::fs::statx(CWD, path, flags, StatxFlags::INO));
    }));
    let found = receiver.recv_timeout(WALK_TIMEOUT).ok()?.ok()?;
    Some(INodeNo(found.stx_ino))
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
    let creates = |flags: u64| flags & u64::from(libc::O_CREAT.cast_unsigned()) != 0;
    let index: usize = match call {
        libc::SYS_mkdirat | libc::SYS_mknodat => 1,
        libc::SYS_symlinkat => 2,
        libc::SYS_linkat | libc::SYS_renameat | libc::SYS_renameat2 => 3,
        libc::SYS_openat if creates(arguments[2]) => 1,
        libc::SYS_openat2 => {
            let mut flags = [0; 8];
            memory(tid)?.read_exact_at(&mut flags, arguments[2]).ok()?;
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
    read_path(tid, arguments[index])
}

fn memory(tid: u32) -> Option<File> {
    File::open(format!("/proc/{tid}/mem")).ok()
}

fn read_path(tid: u32, address: u64) -> Option<Vec<u8>> {
    let (mut memory, mut path) = (memory(tid)?, Vec::new());
    memory.seek(SeekFrom::Start(address)).ok()?;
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
        assert_eq!(is_renaming_to(0, INodeNo(1), "new".as_ref()), None);
    }
}
