//! Timeouts and size limits on which clients and servers must agree, and compile-time checks of their relations.
//!
//! They are the same for every cluster of this version. Constants that only one component uses are mostly defined
//! beside its code, and values that an operator may change are cluster settings or command-line flags. Marks such as P8
//! name sections of `docs/design/protocol.md`.

use core::time::Duration;

/// The interval between a Raft leader's heartbeats.
pub const RAFT_HEARTBEAT: Duration = Duration::from_millis(200);
/// The shortest election timeout. A follower picks a random one between this and [`RAFT_ELECTION_MAX`].
pub const RAFT_ELECTION_MIN: Duration = Duration::from_millis(800);
/// The longest election timeout.
pub const RAFT_ELECTION_MAX: Duration = Duration::from_millis(1600);
/// A node with more replicas than this paces the wake-ups and elections that no client waits for.
pub const UNPACED_REPLICAS_MAX: usize = 64;
/// A follower's response confirms the leadership for queries that reach the leader up to this long after it sent the
/// request.
pub const ANSWER_REACH: Duration = Duration::from_millis(200);
/// A follower grants no vote for this long after its last contact with the leader, even if the leader's process seems
/// to have exited.
pub const EXITED_LEADER_LEASE: Duration = ANSWER_REACH.saturating_mul(2);
/// The part of [`ANSWER_REACH`] in which a leader serves queries on a quorum acknowledgement that preceded them.
pub const CONFIRMED_FOR: Duration = Duration::from_millis(50);
/// Members register at each waypoint, and the master pings it, this often.
pub const WAYPOINT_PING: Duration = Duration::from_millis(500);
/// A waypoint responds with `JustStarted` for this long after it starts.
pub const WAYPOINT_WARM_UP: Duration = Duration::from_secs(2);
/// A registration that is not renewed for this long expires. A cluster is `Lost` once its last one has.
pub const WAYPOINT_FORGET: Duration = Duration::from_secs(60);
/// A bootstrap claim is valid for this long unless renewed.
pub const CLAIM_LIFE: Duration = Duration::from_secs(10);
/// A new node claims the bootstrap after all waypoints have responded `None` in this many consecutive rounds.
pub const BOOTSTRAP_ROUNDS: u32 = 3;
/// A client without a response retries at another replica after this long.
pub const CLIENT_RETRY: Duration = Duration::from_millis(500);
/// The timeout of one request between machines.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(1);
/// How long commands, a shutdown and other work that must not wait out an outage go on without progress.
pub const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// A lease allows caching for this long after the renewal that confirmed it was sent.
pub const LEASE_TERM: Duration = Duration::from_secs(2);
/// Leases are renewed this often, in one frame per mount and node.
pub const LEASE_RENEWAL: Duration = Duration::from_millis(500);
/// A new leader gives mounts at least this long to reclaim their leases, even if those expire sooner.
pub const ASSERTION_GRACE: Duration = Duration::from_secs(1);
/// A view (a mount's cache of a name or an inode) is used for at most this long, however often it is renewed.
/// Afterwards the leader drops its record of the grant.
pub const VIEW_LIFE: Duration = Duration::from_secs(60);
/// The most views that a region grants one session within [`VIEW_LIFE`].
pub const VIEWS_PER_SESSION: usize = 65_536;
/// The most name views that a mount caches, and the most inode views.
pub const VIEWS_MAX: usize = 16_384;
/// A session lives this long after the renewal that confirmed it was sent.
pub const SESSION_TERM: Duration = Duration::from_secs(10);
/// A mount holds back its changes for a snapshot at most this long (P13).
pub const ERA_HOLD: Duration = Duration::from_secs(2);
/// Sessions are renewed this often.
pub const SESSION_RENEWAL: Duration = Duration::from_secs(2);
/// The bound on clock drift, in parts per million. A lease holder shortens its term by it.
pub const CLOCK_DRIFT_PPM: u32 = 10_000;
/// A node without a heartbeat for this long is dead: its replicas are rebuilt elsewhere.
pub const DEAD_AFTER: Duration = Duration::from_secs(30 * 60);
/// A disk that completes nothing for this long is stalled. Its leaders yield if a peer is faster (P2).
pub const STALLED_DISK: Duration = Duration::from_secs(1);
/// The longest that a leader defers bulk data to a follower that the quorum does not need.
pub const BACKLOG_WAIT_MAX: Duration = Duration::from_millis(750);
/// The most bytes that all leaders of a node together defer in this way.
pub const BACKLOG_BYTES_MAX: usize = 128 << 20;
/// A follower with free space keeps entries in its log for this long after it has applied them.
pub const FOLLOWER_KEEPS_LOG: Duration = Duration::from_secs(3);
/// An undecided transaction older than this may be aborted (P7).
pub const INTENT_LIFE: Duration = Duration::from_secs(1);
/// Dirty data is written back after this at the latest (P9).
pub const WRITE_BACK_AGE: Duration = Duration::from_secs(1);
/// After fsync returns, a file's committed times lag its committed data by at most this, like the coarse clock of a 100
/// Hz kernel. The lag is visible only if the mount crashes.
pub const TIMES_BEHIND: Duration = Duration::from_millis(10);
/// Replaces [`TIMES_BEHIND`] while no process has seen the committed time, so that none can miss a change.
pub const TIMES_BEHIND_UNSEEN: Duration = Duration::from_millis(100);

/// Flush rounds count from 1. A lease holder names this round to report that it is still working on a recall.
pub const PROGRESS_ROUND: u64 = 0;

/// The round of a lock notice for the waiter that will probably get the lock. Other notices have round 0.
pub const LOCK_NOTICE_FIRST: u64 = 1;

/// The most locked ranges of one inode.
pub const LOCKS_MAX: usize = 4096;
/// A mount requests the lock delegation of an open file from this many lock calls on.
pub const LOCK_CALLS_ASKED: u32 = 4;
/// A file with more locked ranges is not delegated: the granting response lists them, and is cached in its slot.
pub const LOCKS_DELEGATED_MAX: usize = 64;
/// A lock delegation that its holder returns as contended is not granted again for this long.
pub const LOCKS_CONTENDED: Duration = Duration::from_secs(10);
/// A request that waits for a lock delegation's return is refused after this long. Its retry repeats the recall.
pub const LOCKS_AWAITED: Duration = Duration::from_millis(400);
/// No signal interrupts a call that has waited less than this, unless it waits for a lock's holder.
pub const INTERRUPT_AFTER: Duration = Duration::from_secs(1);
/// How long an outage lasts before a handled request to terminate ends a read; longer than a usual failover.
pub const INTERRUPT_OUTAGE_TERMINATE: Duration = Duration::from_secs(3);
/// How long an outage lasts before an exiting process stops waiting for the writes of the files that it left open.
pub const INTERRUPT_OUTAGE_EXIT: Duration = Duration::from_secs(10);

/// The size of a chunk, the unit into which file content is divided.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// A file of up to this many bytes is stored inline, with its inode, on every volume and at every level.
pub const SMALL_INLINE_BYTES_MAX: usize = 4096;
/// A file of up to this many bytes may be stored inline (docs/design/metadata.md#inline-files).
pub const INLINE_BYTES_MAX: usize = 32 << 10;
/// The unit in which a file's allocated space is counted.
pub const BLOCK_BYTES: u64 = 4096;
/// The size of a page, the unit in which a chunk is stored.
pub const PAGE_BYTES: usize = 4096;
/// A payload of at least this many bytes is written once, to an extent (P10).
pub const EXTENT_PAYLOAD_BYTES_MIN: usize = 64 << 10;
/// One log entry is at most this large, payload included.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// The header of one frame is at most this large.
pub const FRAME_HEADER_BYTES_MAX: usize = 2 << 20;
/// The payload of one frame is at most this large.
pub const FRAME_PAYLOAD_BYTES_MAX: usize = 8 << 20;
/// A frame that carries at least this much is bulk data: it is sent in fragments, and control frames overtake it.
pub const BULK_BYTES_MIN: usize = 16 << 10;
/// A read or write up to this size is short: it may belong to a commit, and overtakes longer ones.
pub const SHORT_BYTES_MAX: usize = 256 << 10;
/// After a short write, bulk data yields to further ones for this long.
pub const COMMITS_EXPECTED_FOR: Duration = Duration::from_secs(2);
/// Bytes of bulk data, and of control frames, that may wait to be sent on one connection.
pub const SEND_QUEUE_BYTES_MAX: usize = 64 << 20;
/// A connection is closed when a response is outstanding and the peer has sent nothing for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(10);
/// A peer with at least this round-trip time is distant: its heartbeats are pipelined, and its followers wait longer
/// before an election.
pub const DISTANT: Duration = Duration::from_millis(80);
/// Timeouts scale with the measured round-trip time up to this.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// The largest handshake, the first frame of a connection.
pub const HANDSHAKE_BYTES_MAX: usize = 16 << 10;
/// The most connections that await their handshake at one node or waypoint; further ones are closed at once.
pub const HANDSHAKES_MAX: usize = 1024;
/// The most outstanding requests of one session (P6).
pub const SLOTS_PER_SESSION: u8 = 64;
/// The kernel may cache attributes for this long, about the duration of a path walk, if their view lasts and until they
/// are invalidated (P11).
pub const ATTR_KEPT: Duration = Duration::from_millis(20);
/// The most inodes whose attributes the kernel may cache at a time.
pub const KEPT_MAX: usize = 4096;
/// A mount's dirty data in memory is at most this much, plus an eighth for files that have little.
pub const WRITE_BACK_BYTES_MAX: usize = 64 << 20;
/// The longest name of a directory entry, in bytes (NAME_MAX).
pub const NAME_BYTES_MAX: usize = 255;
/// The longest target of a symbolic link, in bytes (PATH_MAX less the terminating zero).
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// The longest value of an extended attribute, in bytes (XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;
/// The longest name of an extended attribute, in bytes (XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// All extended attributes of one inode together, names and values, in bytes.
pub const XATTR_INODE_BYTES_MAX: usize = 128 << 10;
/// The largest size of a file, in bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 62;
/// The largest number of links to one inode.
pub const LINKS_MAX: u32 = 1 << 20;
/// The default number of a region's replicas, reached once there are enough nodes.
pub const REGION_REPLICAS_GOAL: usize = 3;
/// The default number of the Master Raft Group's voters, reached once there are enough nodes.
pub const MRG_REPLICAS_GOAL: usize = 5;
/// The number of metadata regions in a new cluster, and of data regions.
pub const FIRST_REGIONS_PER_KIND: u32 = 2;
/// A disk's reserve, which is never counted as free, is its size divided by this.
pub const RESERVE_PART: u64 = 20;
/// The smallest reserve.
pub const RESERVE_BYTES_MIN: u64 = 256 << 20;
/// The largest reserve. The space needed to empty a full disk does not grow with the disk (docs/design/storage.md).
pub const RESERVE_BYTES_MAX: u64 = 1 << 30;

const _: () = {
    assert!(
        ANSWER_REACH.as_millis() * 2 <= RAFT_ELECTION_MIN.as_millis(),
        "a follower votes for no other leader while its response confirms this one"
    );
    assert!(
        CONFIRMED_FOR.as_millis() * 2 <= ANSWER_REACH.as_millis(),
        "most of a response's reach is left for slow followers"
    );
    assert!(
        BACKLOG_WAIT_MAX.as_millis() + RAFT_ELECTION_MAX.as_millis()
            < FOLLOWER_KEEPS_LOG.as_millis(),
        "the next leader still has the entries that the last one deferred"
    );
    assert!(
        RAFT_HEARTBEAT.as_millis() * 4 <= RAFT_ELECTION_MIN.as_millis(),
        "three lost heartbeats must not unseat a leader"
    );
    assert!(
        RAFT_ELECTION_MIN.as_millis() * 2 <= RAFT_ELECTION_MAX.as_millis(),
        "elections must spread"
    );
    assert!(
        LEASE_RENEWAL.as_millis() * 3 <= LEASE_TERM.as_millis(),
        "a lease survives two lost renewals"
    );
    assert!(
        LEASE_TERM.as_millis() < VIEW_LIFE.as_millis(),
        "a view lasts longer than one confirmation"
    );
    assert!(
        SESSION_RENEWAL.as_millis() * 3 <= SESSION_TERM.as_millis(),
        "a session survives two lost renewals"
    );
    assert!(
        LEASE_TERM.as_millis() < SESSION_TERM.as_millis(),
        "a session outlives its leases"
    );
    assert!(
        REQUEST_DEADLINE.as_millis() < CALL_DEADLINE.as_millis(),
        "a call outlives its requests"
    );
    assert!(
        CHUNK_BYTES <= ENTRY_BYTES_MAX as u64 / 2,
        "a chunk and its header fit one entry"
    );
    assert!(
        ENTRY_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX,
        "an entry fits one frame"
    );
    assert!(
        INLINE_BYTES_MAX * PREFETCH_FILES_MAX <= FRAME_HEADER_BYTES_MAX / 2,
        "prefetched grants fit one frame"
    );
    assert!(INLINE_BYTES_MAX <= XATTR_VALUE_BYTES_MAX);
    assert!(
        HANDSHAKE_BYTES_MAX <= FRAME_HEADER_BYTES_MAX,
        "a handshake is a frame"
    );
};

/// The most leases that one prefetch query requests.
pub const PREFETCH_FILES_MAX: usize = 32;
/// The most entries of a prefetched listing.
pub const PREFETCH_ENTRIES_MAX: u32 = 256;

/// An uplink of at least this many bytes per second (128 Mbit/s) is fast.
pub const FAST_RATE: u64 = 16_000_000;
