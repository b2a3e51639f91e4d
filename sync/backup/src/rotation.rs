//! Verifies a repository one share at a time. The position is stored on the target, so a restart or a swapped disk skips
//! no pack.

use std::time::{Duration, Instant};

use polyfs_schema::time::Timestamp;

use crate::error::Result;
use crate::format::Pack;
use crate::repository::{Repository, dir};
use crate::verify::{Verification, verify_share};

/// Less would not be worth reading the manifests.
const SHARE_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 8 << 20 };

/// The marked packs that each share reads again, to find whether their damage lasts. The others wait for their turn.
const RECHECKS_MAX: usize = 64;

/// The result of [`verify_next`].
#[derive(Clone, Debug)]
pub struct Share {
    /// Includes the damage that earlier shares found, as long as a backup needs those packs.
    pub found: Verification,
    /// Whether the time ran out. The next call continues from there.
    pub is_cut_short: bool,
}

/// Verifies and repairs the next of so many `shares` of the packs.
pub fn verify_next(
    repository: &Repository,
    shares: u64,
    time_limit: Duration,
    now: Timestamp,
) -> Result<Share> {
    let positions = Vec::from_iter(repository.files(dir::VERIFIED)?.into_iter().map(|it| it.0));
    let mut last = repository.listed_packs(dir::VERIFIED)?.last().copied();
    let (marked, sizes) = (
        repository.listed_packs(dir::EXCLUDED)?,
        repository.pack_sizes()?,
    );
    let mut bytes_left = sizes
        .values()
        .sum::<u64>()
        .div_ceil(shares.max(1))
        .max(SHARE_BYTES_MIN);
    let (mut started, mut has_more) = (None::<Instant>, false);
    let mut rechecks = 0..RECHECKS_MAX;
    let mut is_due = |pack: &Pack| {
        if Some(pack.id) > last {
            has_more |= bytes_left == 0 || started.is_some_and(|it| it.elapsed() >= time_limit);
            if !has_more {
                started.get_or_insert_with(Instant::now);
                (last, bytes_left) = (Some(pack.id), bytes_left.saturating_sub(pack.file_bytes));
                return true;
            }
        }
        sizes.get(&pack.id) != Some(&pack.file_bytes)
            || marked.contains(&pack.id) && rechecks.next().is_some()
    };
    let found = verify_share(repository, &mut is_due, now)?;
    if has_more {
        repository.write_list(dir::VERIFIED, now, Vec::from_iter(last))?;
    }
    repository.store.remove(&positions)?;
    Ok(Share {
        found,
        is_cut_short: has_more && bytes_left > 0,
    })
}
