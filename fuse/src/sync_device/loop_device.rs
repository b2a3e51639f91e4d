//! Attaches a free loop device (loop(4)).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use rustix::fs::{Dev, FileType, OFlags, makedev};

use crate::mount::block::DeviceFiles;

const LOOP_CONFIGURE: u16 = 0x4C0A;
const LOOP_CTL_GET_FREE: u16 = 0x4C82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Another process may take a free device first.
const ATTEMPTS_MAX: usize = 1000;

/// `struct loop_config`, with the fields of `loop_info64` that stay zero merged.
#[repr(C, align(8))]
struct Config {
    fd: u32,
    before_flags: [u32; 14],
    flags: u32,
    rest: [u32; 60],
}

const _: () = assert!(size_of::<Config>() == 304);

/// The kernel detaches the device at its last close. Some kernels do not mount one that is open for writing.
pub(super) fn attach(backing: &File, keeps_writable: bool) -> io::Result<File> {
    let files = DeviceFiles::new()?;
    files.add("control", FileType::CharacterDevice, makedev(10, 237))?;
    let control = files.open("control", OFlags::RDWR)?;
    for attempt in 0..ATTEMPTS_MAX {
        let name = attempt.to_string();
        files.add(&name, FileType::BlockDevice, free_device(&control)?)?;
        let attached = files.open(&name, OFlags::RDWR);
        match attached.and_then(|device| configure(&device, backing).map(|()| device)) {
            Ok(device) if keeps_writable => return Ok(device),
            Ok(_device) => return files.open(&name, OFlags::RDONLY),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
            Err(error) => return Err(error),
        }
    }
    Err(Errno::EBUSY.into())
}

#[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
fn free_device(control: &File) -> io::Result<Dev> {
    // SAFETY: the request has no argument.
    let index = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE.into(), 0) };
    // The minor number differs from the index if loop devices have partitions.
    let number = std::fs::read_to_string(format!("/sys/block/loop{}/dev", Errno::result(index)?))?;
    let parsed = (number.trim_end().split_once(':'))
        .and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    parsed.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
fn configure(device: &File, backing: &File) -> io::Result<()> {
    let config = Config {
        fd: backing.as_raw_fd().cast_unsigned(),
        before_flags: [0; 14],
        flags: LO_FLAGS_AUTOCLEAR,
        rest: [0; 60],
    };
    // SAFETY: the kernel only reads `config`, which has the layout that it expects.
    let result =
        unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE.into(), &raw const config) };
    Ok(Errno::result(result).map(drop)?)
}
