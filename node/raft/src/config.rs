//! openraft's configuration, including the settings that P2 requires.
//!
//! Every group uses the same one, and users cannot change it.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use polyfs_schema::limits;

/// The most entries under one acknowledgement. Each may have an inline payload of almost
/// [`EXTENT_PAYLOAD_BYTES_MIN`](limits::EXTENT_PAYLOAD_BYTES_MIN). The log can purge only committed entries, so an
/// append larger than the log would never commit.
const APPEND_ENTRIES_MAX: u64 = 16;

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).expect("the spans of limits are small")
}

/// The configuration of every group.
///
/// # Panics
/// If a setting violates P2.
#[must_use]
pub fn config() -> Arc<Config> {
    let config = Config {
        cluster_name: "polyfs".into(),
        heartbeat_interval: millis(limits::RAFT_HEARTBEAT),
        // A follower honours its leader's lease for openraft's *maximum* after the last contact, and then waits for a
        // random timeout between the two. An election therefore begins after 1.5 to 2 times our minimum, which is at
        // most our maximum.
        election_timeout_min: millis(limits::RAFT_ELECTION_MIN) / 2,
        election_timeout_max: millis(limits::RAFT_ELECTION_MIN),
        enable_leader_restore: Some(false),
        enable_pre_vote: Some(true),
        // Snapshots are views of the state, taken on demand. The node decides what to purge after each checkpoint.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // A transfer fails when it stops making progress, not after a fixed time.
        install_snapshot_timeout: millis(Duration::from_secs(3600)),
        max_payload_entries: 256,
        // Unused statistics.
        log_stage_capacity: Some(1),
        api_batch_capacity: Some(APPEND_ENTRIES_MAX),
        max_append_entries: Some(APPEND_ENTRIES_MAX),
        ..Config::default()
    };
    let config = config
        .validate()
        .expect("these settings agree with each other");
    assert_protocol(&config);
    Arc::new(config)
}

/// Asserts the settings that P2 relies on.
fn assert_protocol(config: &Config) {
    assert!(
        config.enable_leader_restore == Some(false),
        "a restarted leader does not campaign at once, without a pre-vote (P2)"
    );
    assert!(
        config.enable_pre_vote == Some(true),
        "every campaign begins with a pre-vote (P2)"
    );
    assert!(
        config.allow_log_reversion != Some(true),
        "a follower's log must never go back (P2)"
    );
    assert!(
        config.enable_tick && config.enable_heartbeat && config.enable_elect,
        "timers, heartbeats and elections are enabled"
    );
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_settings_are_those_of_the_protocol() {
        let config = super::config();
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(config.heartbeat_interval * 4 <= config.election_timeout_max);
        let latest = super::millis(polyfs_schema::limits::RAFT_ELECTION_MAX);
        assert!(config.election_timeout_max * 2 <= latest);
    }
}
