//! All replicas of a region are byte-identical (P5).

use super::World;

pub(super) fn check(world: &World) -> Vec<String> {
    let states = world.states();
    let unequal = states.filter(|(_, states)| states.windows(2).any(|pair| pair[0] != pair[1]));
    unequal
        .map(|(group, _)| format!("replicas of {group} differ"))
        .collect()
}
