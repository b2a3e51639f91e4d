//! What a seed enables. Each seed has only a few kinds of access, so that rare combinations occur densely.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

pub(super) const PAGE: usize = 4096;
pub(super) const MIB: usize = 1 << 20;
pub(super) const MOUNTS_MAX: usize = 3;
pub(super) const WRITERS_MAX: usize = 4;

/// A phase, a kind of access or a condition that a seed can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub(super) enum Kind {
    /// Phase: writers lock the file, which must equal a local file
    Locked,
    /// Phase: the same, but writers take turns by a lock outside the filesystem
    Turns,
    /// Phase: writers change ranges of their own, without locks
    Ranges,
    /// Phase: writers append records, without locks
    Records,
    OneMount,
    SeveralMounts,
    Read,
    /// Loads from a shared mapping that is longer than the file
    MapLoad,
    SendfileRead,
    SpliceRead,
    /// copy_file_range from the file
    CopyRead,
    AioRead,
    UringRead,
    Write,
    /// lseek to the end, then write
    SeekWrite,
    MapStore,
    SendfileWrite,
    SpliceWrite,
    CopyWrite,
    AioWrite,
    UringWrite,
    /// pwritev2 with RWF_APPEND, in place of O_APPEND
    RwfAppend,
    /// Rwf-append also applies if another mount can have changed the size unnoticed
    RwfAppendStale,
    Flock,
    PosixLock,
    OfdLock,
    /// Bystanders open the file with any flags
    BystanderOpen,
    BystanderStat,
    BystanderMap,
    BystanderRead,
    /// O_APPEND in the phases locked and turns
    Append,
    /// O_APPEND is also combined with O_RDWR
    AppendRdwr,
    /// O_APPEND is set by fcntl, as fdopen sets it
    AppendFcntl,
    /// O_DIRECT
    Direct,
    /// O_DSYNC
    Dsync,
    /// O_RDONLY and O_WRONLY instead of O_RDWR
    OneWay,
    /// Half of the writes use O_WRONLY, beside descriptors with O_RDWR
    WriteOnly,
    /// ftruncate, truncate and O_TRUNC
    Truncate,
    Fallocate,
    Fsync,
    /// Descriptors and mappings are closed now and then
    Reopen,
    /// POSIX_FADV_DONTNEED
    Evict,
    /// A writer reads its bytes as soon as the write returns
    ReadBack,
    /// All writes cover whole pages
    Aligned,
    /// Accesses of up to 3 MiB
    Large,
    /// A store counts as acknowledged without msync
    NoMsync,
    /// Unlocked accesses omit fstat where the kernel allows that
    NoFstat,
    /// No-fstat also applies if another mount can shrink the file
    NoFstatShrink,
    /// In the phase ranges, one mount stores to pages that other mounts write to
    StoreBesideWrite,
    /// Race: during a write or copy, another thread stores to the bytes before it
    StoreDuringWrite,
    /// Race: another thread writes during a truncation or O_TRUNC
    WriteDuringTruncate,
    /// Race: an O_DIRECT read fills the mapping, while another thread calls stat
    ReadIntoMap,
    /// Race: the file is a log that is only appended to and emptied, so readers may not see zeros
    Copytruncate,
    Quota,
    FullDisk,
}

pub(super) const PHASES: &[Kind] = &[Kind::Locked, Kind::Turns, Kind::Ranges, Kind::Records];
pub(super) const READS: &[Kind] = &[
    Kind::Read,
    Kind::MapLoad,
    Kind::SendfileRead,
    Kind::SpliceRead,
    Kind::CopyRead,
    Kind::AioRead,
    Kind::UringRead,
];
pub(super) const WRITES: &[Kind] = &[
    Kind::Write,
    Kind::SeekWrite,
    Kind::MapStore,
    Kind::SendfileWrite,
    Kind::SpliceWrite,
    Kind::CopyWrite,
    Kind::AioWrite,
    Kind::UringWrite,
];
/// The writes that Linux allows with O_APPEND.
pub(super) const APPENDS: &[Kind] = &[Kind::Write, Kind::AioWrite, Kind::UringWrite];
pub(super) const LOCKS: &[Kind] = &[Kind::Flock, Kind::PosixLock, Kind::OfdLock];
pub(super) const BYSTANDERS: &[Kind] = &[
    Kind::BystanderOpen,
    Kind::BystanderStat,
    Kind::BystanderMap,
    Kind::BystanderRead,
];
pub(super) const REFUSALS: &[Kind] = &[Kind::Quota, Kind::FullDisk];

/// The probability with which a seed enables each kind of a group.
const CHANCES: &[(f64, &[Kind])] = &[
    (0.15, READS),
    (0.15, WRITES),
    (0.5, BYSTANDERS),
    (
        0.2,
        &[
            Kind::MapLoad,
            Kind::MapStore,
            Kind::Dsync,
            Kind::Evict,
            Kind::Aligned,
        ],
    ),
    (
        0.3,
        &[
            Kind::Append,
            Kind::Fallocate,
            Kind::Fsync,
            Kind::Reopen,
            Kind::Large,
        ],
    ),
    (
        0.4,
        &[Kind::Direct, Kind::Truncate, Kind::ReadBack, Kind::NoMsync],
    ),
    (
        0.5,
        &[Kind::AppendRdwr, Kind::OneWay, Kind::StoreBesideWrite],
    ),
    (0.7, &[Kind::NoFstat, Kind::NoFstatShrink]),
];

/// As [`CHANCES`], for [`Mix::add_variants`].
const VARIANT_CHANCES: &[(f64, Kind)] = &[
    (0.3, Kind::RwfAppend),
    (0.7, Kind::RwfAppendStale),
    (0.4, Kind::AppendFcntl),
    (0.4, Kind::WriteOnly),
];

/// The races of the phases locked and turns. Each is followed by the kinds that it needs to occur often and to show.
const RACES: &[&[Kind]] = &[
    &[Kind::StoreDuringWrite],
    &[
        Kind::StoreDuringWrite,
        Kind::CopyWrite,
        Kind::Large,
        Kind::Reopen,
    ],
    &[
        Kind::WriteDuringTruncate,
        Kind::Truncate,
        Kind::SendfileRead,
    ],
    &[
        Kind::Copytruncate,
        Kind::Truncate,
        Kind::Append,
        Kind::Read,
        Kind::BystanderRead,
        Kind::NoFstat,
    ],
    // Another mount's recall must drop the pages, and the kernel does not report that a read has pinned them.
    &[Kind::ReadIntoMap, Kind::OneMount],
];

impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(
            self.to_possible_value()
                .expect("no kind is hidden")
                .get_name(),
        )
    }
}

/// One of `choices`, which must not be empty.
pub(super) fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// The parameters of one round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mix {
    pub(super) seed: u64,
    pub(super) mounts: usize,
    pub(super) writers: usize,
    pub(super) bystanders: usize,
    /// The longest access, before alignment.
    pub(super) access_bytes: usize,
    /// The longest usual pause between two steps of a process.
    pub(super) pause_micros: u64,
    kinds: BTreeSet<Kind>,
}

impl Mix {
    /// Returns `None` if the seed cannot do without an excluded kind. Exclusions do not change the other draws.
    pub(super) fn draw(seed: u64, mounts_max: usize, excluded: &[Kind]) -> Option<Self> {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mounts = pick(rng, &[1, 2, 2, MOUNTS_MAX]).min(mounts_max);
        let phase = pick(rng, &[PHASES, &[Kind::Locked]].concat());
        let spread = if mounts == 1 {
            Kind::OneMount
        } else {
            Kind::SeveralMounts
        };
        let writes = if phase == Kind::Records {
            APPENDS
        } else {
            WRITES
        };
        let mut kinds = BTreeSet::from([phase, spread]);
        kinds.extend((phase == Kind::Locked).then_some(pick(rng, LOCKS)));
        if excluded.iter().any(|kind| kinds.contains(kind)) {
            return None;
        }
        kinds.extend([pick(rng, READS), pick(rng, writes)]);
        for (chance, group) in CHANCES {
            kinds.extend(group.iter().filter(|_| rng.random_bool(*chance)));
        }
        if phase != Kind::Records && rng.random_bool(0.12) {
            kinds.insert(pick(rng, REFUSALS));
        }
        kinds.retain(|kind| !excluded.contains(kind));
        let small_bytes = pick(rng, &[200, 200, 3000, 20_000, 200_000]);
        let mut mix = Self {
            seed,
            mounts,
            writers: pick(rng, &[1, 2, 2, 3, WRITERS_MAX]),
            bystanders: rng.random_range(0..=3),
            access_bytes: small_bytes,
            pause_micros: pick(rng, &[100, 1000, 4000]),
            kinds,
        };
        mix.add_variants(rng, excluded);
        mix.add_race(rng, excluded);
        if mix.has(Kind::Large) {
            mix.access_bytes = 3 * MIB;
        }
        mix.remove_inapplicable();
        mix.remove_inapplicable_variants();
        (mix.first_of(READS).is_some() && mix.first_of(WRITES).is_some()).then_some(mix)
    }

    /// Adds other ways to request an access. They are drawn late, so that a seed without them keeps its other kinds.
    fn add_variants(&mut self, rng: &mut ChaCha8Rng, excluded: &[Kind]) {
        for (chance, kind) in VARIANT_CHANCES {
            if rng.random_bool(*chance) && !excluded.contains(kind) {
                self.kinds.insert(*kind);
            }
        }
    }

    fn add_race(&mut self, rng: &mut ChaCha8Rng, excluded: &[Kind]) {
        let race = pick(rng, RACES);
        let is_drawn = rng.random_bool(if self.mounts == 1 { 0.8 } else { 0.4 });
        let is_possible = self.first_of(&[Kind::Locked, Kind::Turns]).is_some()
            && !self.refuses()
            && (self.mounts == 1 || !race.contains(&Kind::OneMount))
            && !race.iter().any(|kind| excluded.contains(kind));
        if is_drawn && is_possible {
            self.kinds.extend(race);
        }
        if self.has(Kind::Copytruncate) {
            // A mapping shows zeros beyond the end.
            self.remove(&[Kind::MapLoad, Kind::BystanderMap, Kind::Fallocate]);
            (self.bystanders, self.pause_micros) = (3, 100);
        } else if self.closes_after_turns() {
            (self.bystanders, self.writers) = (0, self.writers.min(self.mounts));
        }
    }

    fn remove_inapplicable(&mut self) {
        if self.first_of(BYSTANDERS).is_none() || self.bystanders == 0 {
            self.bystanders = 0;
            self.remove(BYSTANDERS);
        }
        if self.has(Kind::Records) {
            self.kinds
                .retain(|kind| APPENDS.contains(kind) || !WRITES.contains(kind));
        }
        if self.has(Kind::Records) || self.has(Kind::Ranges) {
            self.remove(&[Kind::Truncate, Kind::SeekWrite, Kind::Append]);
        }
        if !self.has(Kind::Records) && !self.has(Kind::Append) {
            self.remove(&[Kind::AppendRdwr]);
        }
        if !self.has(Kind::MapStore) {
            self.remove(&[Kind::NoMsync, Kind::StoreBesideWrite]);
        }
        if !self.has(Kind::Ranges) {
            self.remove(&[Kind::StoreBesideWrite]);
        }
        if self.refuses() {
            self.remove(&[Kind::CopyRead, Kind::ReadBack, Kind::NoMsync]);
        }
        if !self.shrinks() || self.mounts == 1 || !self.has(Kind::NoFstat) {
            self.remove(&[Kind::NoFstatShrink]);
        } else if !self.has(Kind::NoFstatShrink) {
            self.remove(&[Kind::NoFstat]);
        }
    }

    fn remove_inapplicable_variants(&mut self) {
        if !self.has(Kind::Records) && !self.has(Kind::Append) {
            self.remove(&[Kind::RwfAppend, Kind::AppendFcntl]);
        }
        let is_unlocked =
            self.has(Kind::Records) || (self.has(Kind::Turns) && self.has(Kind::NoFstat));
        let may_be_stale = is_unlocked && self.mounts > 1;
        if !may_be_stale || !self.has(Kind::RwfAppend) {
            self.remove(&[Kind::RwfAppendStale]);
        } else if !self.has(Kind::RwfAppendStale) {
            self.remove(&[Kind::RwfAppend]);
        }
        if may_be_stale && (self.has(Kind::RwfAppend) || self.has(Kind::AppendFcntl)) {
            // With O_RDWR, the kernel caches these appends at the end that it knows (docs/reference/semantics.md).
            self.remove(&[Kind::AppendRdwr]);
        }
        if self.has(Kind::OneWay) || self.has(Kind::Records) {
            self.remove(&[Kind::WriteOnly]);
        }
    }

    pub(super) fn remove(&mut self, kinds: &[Kind]) {
        self.kinds.retain(|kind| !kinds.contains(kind));
    }

    pub(super) fn has(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }

    pub(super) fn first_of(&self, group: &[Kind]) -> Option<Kind> {
        group.iter().copied().find(|kind| self.has(*kind))
    }

    /// Whether an unlocked access may omit fstat. If it uses the kernel's size without a request, as a page fault does
    /// (`filemap_fault`), no FUSE server can show it another mount's change at once.
    pub(super) fn skips_fstat(&self, access: Kind) -> bool {
        let asks_mount = match access {
            Kind::Read => true,
            Kind::AioRead | Kind::UringRead => {
                !self.has(Kind::Direct) && !self.has(Kind::AppendRdwr)
            }
            _ => false,
        };
        self.has(Kind::NoFstat) && (asks_mount || self.mounts == 1)
    }

    /// Whether a mount has the file open only during its turns. Each store then comes from a mapping that it has not seen.
    pub(super) fn closes_after_turns(&self) -> bool {
        self.has(Kind::StoreDuringWrite) && self.has(Kind::Reopen)
    }

    pub(super) fn refuses(&self) -> bool {
        self.first_of(REFUSALS).is_some()
    }

    /// Whether the file can become shorter, as it does when buffered growth is refused.
    pub(super) fn shrinks(&self) -> bool {
        self.has(Kind::Truncate) || self.refuses()
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            mounts,
            writers,
            bystanders,
            access_bytes,
            ..
        } = self;
        write!(
            out,
            "mounts={mounts} writers={writers} bystanders={bystanders} bytes={access_bytes}"
        )?;
        self.kinds
            .iter()
            .try_for_each(|kind| write!(out, " {kind}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_drawn_and_can_be_excluded() {
        for &kind in Kind::value_variants() {
            let occurs = |excluded: &[Kind]| {
                (0..300)
                    .filter_map(|seed| Mix::draw(seed, MOUNTS_MAX, excluded))
                    .any(|mix| mix.has(kind))
            };
            assert!(occurs(&[]) && !occurs(&[kind]), "{kind}");
        }
    }

    #[test]
    fn every_race_occurs_on_one_mount_with_all_that_it_needs() {
        for race in RACES {
            let mut mixes = (0..300).filter_map(|seed| Mix::draw(seed, 1, &[]));
            let has_race = |mix: Mix| race.iter().all(|kind| mix.has(*kind));
            assert!(mixes.any(has_race), "{race:?}");
        }
    }
}
