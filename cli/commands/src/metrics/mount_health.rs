//! The series of the problems and losses that mounts have reported to the master.

use std::collections::BTreeMap;

use polyfs_schema::mount_health::{MountHealth, MountName};

use super::exposition::Exposition;

/// Prometheus rejects duplicate series, so mounts with the same labels share one.
pub(super) fn series(out: &mut Exposition, health: &MountHealth) {
    let mut waits = BTreeMap::new();
    for problem in &health.problems {
        let longest = waits.entry((&problem.mount, problem.culprit)).or_default();
        *longest = problem.trouble.waited.max(*longest);
    }
    for ((mount, culprit), waited) in waits {
        let node = culprit.node().map(|it| it.to_string()).unwrap_or_default();
        let cause = [("cause", culprit.code()), ("node", &node)];
        out.with(&[&labels(mount)[..], &cause].concat());
        out.gauge(
            "mount_stuck_seconds",
            "How long stuck or recently failed calls have waited for the cluster.",
            waited.as_secs() as f64,
        );
    }

    let mut ages = BTreeMap::new();
    for (mount, age) in &health.losses {
        let latest = ages.entry(mount).or_insert(age);
        *latest = age.min(latest);
    }
    for (mount, age) in ages {
        out.with(&labels(mount));
        out.gauge(
            "mount_write_loss_age_seconds",
            "The time since the mount last lost buffered writes.",
            age.as_secs() as f64,
        );
    }
}

fn labels(mount: &MountName) -> [(&'static str, &str); 3] {
    [
        ("volume", &mount.volume),
        ("host", &mount.host),
        ("mountpoint", &mount.mountpoint),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_has_one_series_for_each_cause_and_one_for_its_losses() {
        let mut out = Exposition::default();
        series(&mut out, &crate::status::mounts::tests::sample());
        let text = out.into_text();
        let lines = Vec::from_iter(text.lines().filter(|it| !it.starts_with('#')));
        assert_eq!(lines.len(), 2, "{text}");
        assert!(lines[0].contains(r#"cause="link",node="n2"} 12"#), "{text}");
        assert!(lines[1].contains("} 130"), "{text}");
    }
}
