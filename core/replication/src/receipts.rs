//! When an entry that voters have only in memory outlasts any single failure (P24).
//!
//! The voters that fail return without the entry, and may vote. So the others that have it must be a quorum by themselves.
//! With a receipt from *every* voter, that holds for each machine or zone whose loss leaves a quorum at all.

use polyfs_schema::planted;

const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether the voters outside any one machine are a quorum. A voter whose machine is unknown counts as alone on it.
#[must_use]
pub fn tolerates_any_machine(machines: &[Option<u128>]) -> bool {
    let spare = machines.len().saturating_sub(quorum(machines.len()));
    let voters_on = |id: u128| machines.iter().filter(|it| **it == Some(id)).count();
    let is_spread = machines.iter().flatten().all(|id| voters_on(*id) <= spare);
    spare > 0 && (is_spread || planted!("early_on_shared_machine"))
}

/// How many of the voters, the leader included, must have an entry before an early reply.
#[must_use]
pub fn needed(voters: usize) -> usize {
    if planted!("early_on_bare_quorum") {
        quorum(voters)
    } else if planted!("early_ignores_zones") {
        quorum(voters) + 1
    } else {
        voters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_machine_may_have_more_voters_than_a_quorum_can_spare() {
        for (layout, tolerates) in [
            ("", false),
            ("a", false),
            ("ab", false),
            ("abc", true),
            ("a??", true),
            ("aab", false),
            ("aabc", false),
            ("aabbc", true),
            ("aaabc", false),
        ] {
            let machine = |it: u8| (it != b'?').then_some(it.into());
            let machines: alloc::vec::Vec<_> = layout.bytes().map(machine).collect();
            assert_eq!(tolerates_any_machine(&machines), tolerates, "{layout}");
        }
    }
}
