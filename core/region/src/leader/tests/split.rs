//! P8: a child region's leader knows the sessions that may hold leases from its parent.

use super::*;
use crate::split::{self, Birth, Split};

#[test]
fn a_child_region_inherits_the_lease_holders() {
    let (mut parent, holder) = (bootstrapped(Space::Meta, Places::ALL), SessionId(7));
    crate::record::write(&mut parent, &key::admitted(holder), &()).unwrap();
    let birth = Birth {
        group: GroupId(2),
        seats: Vec::new(),
    };
    let entry = Split {
        epoch: Epoch(1),
        cuts: vec![(Place::new(Bucket(1), 0), birth)],
    };
    let pieces = split::apply(&mut parent, &entry).unwrap().unwrap();
    let child = parent.split_off(&pieces.born[0]);
    for state in [parent, child] {
        let admitted = Vec::from_iter(lead(&state).admitted_sessions());
        assert_eq!(admitted, [holder], "a lease holder was forgotten");
    }
}
