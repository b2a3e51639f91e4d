//! How long the calls of a volume's mounts wait without progress. Level 10.

use core::fmt;
use core::num::NonZeroU32;
use core::time::Duration;

use super::VolumeSettings;

/// The bits of [`VolumeSettings`] below this one are switches.
const FIRST_BIT: u32 = 32;

/// The timeout of a volume's mounts, unless they have their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MountTimeout(Option<NonZeroU32>);

impl MountTimeout {
    /// None was chosen, so calls wait forever.
    pub const DEFAULT: Self = Self(None);
    /// Calls wait forever.
    pub const NEVER: Self = Self(Some(NonZeroU32::MAX));

    /// Rounds up to whole seconds. Returns `None` for zero, and from 2^32-1 seconds.
    #[must_use]
    pub fn after(limit: Duration) -> Option<Self> {
        let seconds = u32::try_from(limit.as_nanos().div_ceil(1_000_000_000)).ok()?;
        Some(Self(Some(NonZeroU32::new(seconds)?))).filter(|it| *it != Self::NEVER)
    }

    /// `None` waits forever.
    #[must_use]
    pub const fn limit(self) -> Option<Duration> {
        match self.0 {
            None | Some(NonZeroU32::MAX) => None,
            Some(seconds) => Some(Duration::from_secs(seconds.get() as u64)),
        }
    }
}

/// A value that `--timeout` accepts.
impl fmt::Display for MountTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("default"),
            Some(NonZeroU32::MAX) => f.write_str("never"),
            Some(seconds) => write!(f, "{seconds}s"),
        }
    }
}

impl VolumeSettings {
    /// The timeout of the volume's mounts.
    #[must_use]
    pub const fn timeout(self) -> MountTimeout {
        MountTimeout(NonZeroU32::new((self.0 >> FIRST_BIT) as u32))
    }

    /// Replaces the timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: MountTimeout) -> Self {
        let seconds = u64::from(timeout.0.map_or(0, NonZeroU32::get));
        Self(self.0 & ((1 << FIRST_BIT) - 1) | seconds << FIRST_BIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::Setting;

    #[test]
    fn a_timeout_is_stored_beside_the_switches() {
        let two_seconds = MountTimeout::after(Duration::from_millis(1001)).unwrap();
        for (timeout, bits, limit, text) in [
            (MountTimeout::DEFAULT, 2, None, "default"),
            (two_seconds, 0x2_0000_0002, Some(2), "2s"),
            (MountTimeout::NEVER, 0xffff_ffff_0000_0002, None, "never"),
        ] {
            let before = VolumeSettings(0x7_0000_0000).with(Setting::Exclusive, true);
            let after = before.with_timeout(timeout);
            assert_eq!((after.0, after.timeout()), (bits, timeout));
            assert_eq!(timeout.limit(), limit.map(Duration::from_secs));
            assert_eq!(alloc::format!("{timeout}"), text);
        }
        for seconds in [0, u32::MAX.into(), u64::MAX] {
            assert_eq!(MountTimeout::after(Duration::from_secs(seconds)), None);
        }
    }
}
