//! A build that keeps no facts has served the mount in between.

use polyfs_client::programs::{Fact, FenceCause};

use super::Bed;
use crate::cluster::ROOT;

#[test]
fn facts_without_a_contact_are_dropped_except_for_fences() {
    // With the contact, the mount takes its own later write for another mount's.
    for has_contact in [true, false] {
        let mut bed = Bed::new();
        let (server, replaced) = (bed.spawn(&[]), bed.spawn(&[]));
        bed.cluster.clients[0].fence(replaced.id, FenceCause::Replaced);
        let ino = bed.save(&server, ROOT, "control", "first");
        let mut stale = bed.machine.records().facts.clone();
        stale.retain(|fact, _| has_contact || *fact != Fact::Contact);
        bed.cluster.pass_millis(20_000);
        bed.save(&server, ROOT, "control", "second");
        bed.cluster.reload(0);
        bed.machine.records().facts = stale;
        bed.connect();
        bed.cluster.pass_millis(1500);

        assert_eq!(bed.can_write(&server), !has_contact);
        assert!(!bed.can_write(&replaced), "{has_contact}");
        let writer = Fact::Writer(ino, server.id);
        assert!(has_contact || !bed.machine.records().facts.contains_key(&writer));
    }
}
