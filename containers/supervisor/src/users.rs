//! The containers that use a mount, as far as Docker's requests tell, and the rule of one container per exclusive volume.

use std::time::{Duration, Instant};

/// A container that Docker is starting has bound its mounts within this time, even if it waits for another volume.
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// Docker's mount IDs. One can occur twice: `docker cp` reuses that of the container.
#[derive(Default)]
pub(crate) struct Users(Vec<(String, Instant)>);

impl Users {
    pub(crate) fn add(&mut self, id: &str, now: Instant) {
        self.0.push((id.into(), now));
    }

    /// Does nothing for an unknown ID.
    pub(crate) fn remove(&mut self, id: &str) {
        if let Some(index) = self.0.iter().position(|(other, _)| other == id) {
            self.0.swap_remove(index);
        }
    }

    pub(crate) fn contains(&self, id: &str) -> bool {
        self.0.iter().any(|(other, _)| other == id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `id` may use an exclusive volume; if so, it displaces stale users. Docker repeats and omits unmount
    /// requests, so `is_bound` asks the kernel whether a container has the mount.
    pub(crate) fn admit_alone(
        &mut self,
        id: &str,
        now: Instant,
        is_bound: impl FnOnce() -> bool,
    ) -> bool {
        if self.contains(id) {
            return true;
        }
        let is_starting = |(_, since): &(String, Instant)| now < *since + START_TIME_MAX;
        if self.0.iter().any(is_starting) || is_bound() {
            return false;
        }
        self.0.clear();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_container_waits_but_docker_cp_does_not() {
        let (mut users, now) = (Users::default(), Instant::now());
        assert!(users.admit_alone("a", now, || false));
        users.add("a", now);
        assert!(
            !users.admit_alone("b", now, || false),
            "the first is still starting"
        );
        assert!(users.admit_alone("a", now, || true));
        users.add("a", now);
        users.remove("a");
        assert!(
            !users.admit_alone("b", now, || false),
            "only the copy has ended"
        );
        users.remove("a");
        assert!(users.admit_alone("b", now, || false));
    }

    #[test]
    fn the_kernel_overrules_repeated_and_omitted_unmounts() {
        let (mut users, now) = (Users::default(), Instant::now());
        assert!(!users.admit_alone("b", now, || true));
        users.add("a", now);
        let later = now + START_TIME_MAX;
        assert!(!users.admit_alone("b", later, || true));
        assert!(users.admit_alone("b", later, || false));
        assert!(
            users.is_empty(),
            "the stale user must not return beside the new one"
        );
    }
}
