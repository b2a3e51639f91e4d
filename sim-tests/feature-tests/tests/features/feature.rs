//! The features that a seed may draw, and the coverage marks of their combinations.

use std::collections::BTreeSet;

use polyfs_model::marks::Table;
use polyfs_runtime_sim::World;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Feature {
    /// Without it, the work starts in `default`.
    Volumes,
    Quotas,
    Tokens,
    Deferred,
    Snapshots,
    Clones,
    Restores,
    Sealing,
    DiskCache,
    Forwarding,
    Splits,
    Outages,
    LongOutages,
    Rollbacks,
    Recover,
    Exclusive,
    Imports,
    Backups,
    Dormancy,
    Locks,
    Walks,
    DefaultMetadata,
    Appends,
    Maintenance,
    SharedMachines,
    SlowLinks,
    UnequalDisks,
    ClockJumps,
    Absences,
    Databases,
    Pools,
    LostPools,
    Courtesy,
    Copies,
    CopyOnlyNodes,
    Encryption,
    Notifications,
    TaskClaims,
    Occupants,
    ReusedNames,
    FailedVoters,
    Replicated,
    SnapshotGroups,
    Webhook,
    Witness,
}

/// Each feature, with the percentage of seeds that draw it. Those that take much simulated time are rarer.
const ODDS: &[(Feature, u64)] = &[
    (Feature::Volumes, 70),
    (Feature::Quotas, 40),
    (Feature::Tokens, 50),
    (Feature::Deferred, 50),
    (Feature::Snapshots, 70),
    (Feature::Clones, 70),
    (Feature::Restores, 40),
    (Feature::Sealing, 45),
    (Feature::DiskCache, 50),
    (Feature::Forwarding, 15),
    (Feature::Splits, 35),
    (Feature::Outages, 30),
    (Feature::LongOutages, 12),
    (Feature::Rollbacks, 12),
    (Feature::Recover, 60),
];

/// More features, drawn from a generator of their own. A new one goes last, and then changes only the seeds that draw it.
const MORE_ODDS: &[(Feature, u64)] = &[
    (Feature::Exclusive, 30),
    (Feature::Imports, 20),
    (Feature::Backups, 30),
    (Feature::Dormancy, 25),
    (Feature::Locks, 30),
    (Feature::Walks, 35),
    (Feature::DefaultMetadata, 20),
    (Feature::Appends, 60),
    (Feature::Maintenance, 35),
    (Feature::SharedMachines, 30),
    (Feature::SlowLinks, 15),
    (Feature::UnequalDisks, 20),
    (Feature::ClockJumps, 30),
    (Feature::Absences, 35),
    (Feature::Databases, 35),
    (Feature::Pools, 55),
    (Feature::LostPools, 15),
    (Feature::Courtesy, 30),
    (Feature::Copies, 30),
    (Feature::CopyOnlyNodes, 30),
    (Feature::Encryption, 35),
    (Feature::Notifications, 30),
    (Feature::TaskClaims, 30),
    (Feature::Occupants, 30),
    (Feature::ReusedNames, 30),
    (Feature::FailedVoters, 25),
    (Feature::Replicated, 50),
    (Feature::SnapshotGroups, 35),
    (Feature::Webhook, 25),
    (Feature::Witness, 50),
];

/// The features of a seed. `POLYFS_FEATURES=Clones,-Recover` gives every seed the first, and none the second.
pub(super) fn draw(world: &World, seed: u64) -> BTreeSet<Feature> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let drawn = ODDS.iter().filter(|(_, odds)| world.random() % 100 < *odds);
    let more = (MORE_ODDS.iter()).filter(|(_, odds)| rng.next_u64() % 100 < *odds);
    let mut features: BTreeSet<_> = drawn.chain(more).map(|it| it.0).collect();
    let names = std::env::var("POLYFS_FEATURES").unwrap_or_default();
    for name in names.split_terminator(',') {
        match name.strip_prefix('-') {
            Some(name) => features.remove(&find(name)),
            None => features.insert(find(name)),
        };
    }
    features
}

fn find(name: &str) -> Feature {
    let all = Vec::from_iter(ODDS.iter().chain(MORE_ODDS).map(|it| it.0));
    let found = (all.iter()).find(|it| format!("{it:?}").eq_ignore_ascii_case(name));
    *found.unwrap_or_else(|| panic!("POLYFS_FEATURES: {name} is none of {all:?}"))
}

pub(super) const MARKS: &Table = &[
    (
        "volumes",
        &[
            "volume removed and brought back",
            "origin of a clone purged",
            "all space returned",
        ],
    ),
    (
        "gray faults",
        &[
            "action beside a slow disk",
            "action beside a starved node",
            "action beside a faulty link",
            "action while all nodes were slow",
        ],
    ),
    ("stale mounts", &["file read without a quorum"]),
    ("quotas", &["quota enforced", "quota enforced on a clone"]),
    (
        "tokens",
        &[
            "token refused for another volume",
            "clone read with a token",
            "restored volume mounted with the old token",
        ],
    ),
    (
        "deferred",
        &[
            "mount crashed with deferred changes",
            "deferred changes rescued",
            "deferred changes lost",
            "snapshot between a loss and its report",
        ],
    ),
    ("replicated metadata", &["replies before the commit"]),
    (
        "snapshots",
        &[
            "snapshot during a write",
            "snapshot of a clone",
            "snapshot of a sealed file",
            "snapshot removed",
        ],
    ),
    (
        "clones",
        &[
            "clone of a clone",
            "clone of a sealed file",
            "first write to a cloned file",
            "first write to a clone of a sealed file",
            "volume restored",
        ],
    ),
    (
        "sealing",
        &["write to a sealed file", "holder of shards drained"],
    ),
    (
        "disk cache",
        &[
            "read from the disk cache",
            "snapshot read from the disk cache",
        ],
    ),
    (
        "status",
        &[
            "machines restarted in turn",
            "machines replaced in turn",
            "machine with several nodes stopped",
            "stop delayed by a lagging node",
            "EIO reported as unavailable",
            "unequal disks filled",
        ],
    ),
    (
        "margins",
        &["copy refused for space", "copy stopped at the margin"],
    ),
    ("snapshot groups", &["group taken between two writes"]),
    ("webhook", &["posted problem found again"]),
    ("session ends", &["session fenced lazily"]),
    (
        "absences",
        &["difference received", "power cut during a difference"],
    ),
    ("forwarding", &["payload forwarded"]),
    (
        "splits",
        &[
            "data region split",
            "metadata region split",
            "split with clones",
            "split with sealed blocks",
        ],
    ),
    (
        "outages",
        &[
            "writes kept through a long outage",
            "conflicting writes reported as lost",
            "node rolled back",
            "action during a fault",
        ],
    ),
    (
        "exclusive",
        &[
            "second writer refused",
            "writer fenced",
            "writer fenced with deferred changes",
            "writer fenced after its successor left",
            "writer with a token fenced",
            "writer of a clone fenced",
            "snapshot during a takeover",
            "writer resumed after an outage",
            "takeover after recover",
        ],
    ),
    (
        "imports",
        &["interrupted import left", "interrupted import repeated"],
    ),
    (
        "backups",
        &["changed pages reported", "changed pages of a sealed file"],
    ),
    (
        "dormancy",
        &[
            "dormant mount woken",
            "snapshot of a dormant mount",
            "fault beside a dormant mount",
            "dormant writer kept its volume",
        ],
    ),
    (
        "locks",
        &[
            "lock waiters notified by the region",
            "lock waiters of one mount notified",
        ],
    ),
    (
        "task claims",
        &[
            "absent task replaced",
            "present task replaced",
            "task shares with a newcomer",
        ],
    ),
    (
        "courtesy",
        &[
            "session retained beside another mount",
            "lock reclaimed",
            "delegated lock reclaimed",
            "lock lost to a released one",
            "absent mount revoked",
            "replaced program fenced",
        ],
    ),
    (
        "notifications",
        &[
            "changes noticed",
            "changes noticed with a token",
            "changes noticed in a clone",
            "deferred changes noticed",
        ],
    ),
    (
        "walks",
        &[
            "leases ahead granted",
            "leases ahead granted to a token",
            "leases ahead granted in a clone",
            "walk overtaken by a reader",
        ],
    ),
    (
        "clock jumps",
        &[
            "clock behind",
            "region clock ahead",
            "file from the future written",
        ],
    ),
    (
        "databases",
        &[
            "checkpoint of a sealed file",
            "checkpoint of a cloned file",
            "writer crashed in a checkpoint",
            "concurrent synced writes",
            "writer crashed among synced writes",
            "reads between commits beside a node",
            "commits beside a copy",
            "commits beside another volume's copy",
        ],
    ),
    (
        "pools",
        &[
            "pool on all nodes",
            "pool on tagged nodes",
            "pool with five replicas",
            "pool with sealed blocks",
            "pool split",
            "leaders followed the writer",
            "policy changed while mounted",
            "policy changed against sealed blocks",
            "clone across pools",
            "clone from the shared regions into a pool",
            "volume with a pool purged",
            "pool kept for a clone",
            "pool lost with an open tail",
            "lost volume purged",
            "recovered with pools",
        ],
    ),
    (
        "copies",
        &[
            "volume renamed",
            "volume replaced by a copy",
            "name reused after a rename",
            "name reused after a removal",
        ],
    ),
    (
        "occupants",
        &[
            "commands refused for a retained session",
            "commands refused after the session's end",
            "absent mount returned",
            "absent mount released",
        ],
    ),
    (
        "copy-only nodes",
        &[
            "copy-only node absent",
            "copy-only node held copies",
            "copy-only voter failed",
        ],
    ),
    (
        "witnesses",
        &[
            "witness beside two storage nodes",
            "witness beside three storage nodes",
            "storage node destroyed beside a witness",
        ],
    ),
    ("default metadata", &["volume deferred by default"]),
    (
        "appends",
        &[
            "tail left open",
            "open tail read elsewhere",
            "open tail truncated",
            "snapshot with an open tail",
            "writer crashed with an open tail",
            "writer paused with an open tail",
            "quorum lost with an open tail",
        ],
    ),
    (
        "recover",
        &[
            "recovered from a lagging replica",
            "recovered without a data region",
            "recovered without a metadata region",
            "recovered with sealed blocks",
            "recovered snapshot read",
            "recovered clone that was never mounted",
            "lost block read",
            "damaged file named by fsck",
            "append to a damaged file",
            "first write to a recovered clone",
            "clone of a damaged file",
            "all space returned after recover",
        ],
    ),
];
