//! The ioctls with which the Docker plugin guards the first fill of a volume. The two sides may be of different releases.
//!
//! They take no argument, need `CAP_SYS_ADMIN`, and are all sent on one descriptor of the mount's root.

/// `_IO(0xD7, 3)`. Takes the volume's fill lock, or fails with EAGAIN. The mount defers metadata while it has the lock.
pub const IOCTL_LOCK: u16 = 0xD703;
/// `_IO(0xD7, 4)`. Makes all changes durable. Fails with EIO if a call has failed, or a change was lost, under the lock.
pub const IOCTL_COMMIT: u16 = 0xD704;
/// `_IO(0xD7, 5)`. Releases the lock, if this descriptor has it. The descriptor must then be closed.
pub const IOCTL_UNLOCK: u16 = 0xD705;
