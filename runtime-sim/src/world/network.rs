//! The test's handle on what lies between the machines.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use super::machine::Machine;
use crate::net::{Fabric, LinkSettings};

/// The network, as the test holds it.
#[derive(Clone)]
pub struct Network(Fabric);

impl Network {
    pub(super) fn new(fabric: Fabric) -> Self {
        Self(fabric)
    }

    /// Cuts the way from one machine to another; the way back stays as it is.
    pub fn one_way(&self, from: &Machine, to: &Machine) {
        self.0
            .rewire("cut", |wiring| wiring.cut(from.id(), to.id()));
    }

    /// Cuts every way between two sides, both directions.
    pub fn partition(&self, one: &[&Machine], other: &[&Machine]) {
        self.0.rewire("partition", |wiring| {
            for a in one {
                for b in other {
                    wiring.cut(a.id(), b.id());
                    wiring.cut(b.id(), a.id());
                }
            }
        });
    }

    /// Cuts every way to and from a machine.
    pub fn isolate(&self, machine: &Machine) {
        self.0
            .rewire("isolate", |wiring| wiring.isolate(machine.id()));
    }

    /// Makes dials between two machines fail at once until they are healed, as a firewall's reject rule would.
    /// Established connections continue: see [`Network::break_between`].
    pub fn reject_between(&self, one: &Machine, other: &Machine) {
        self.0.rewire("reject", |wiring| {
            wiring.reject(one.id(), other.id());
            wiring.reject(other.id(), one.id());
        });
    }

    /// Makes dials in one direction fail at once until they are healed, as towards a machine behind NAT.
    pub fn reject_dials(&self, from: &Machine, to: &Machine) {
        self.0
            .rewire("reject", |wiring| wiring.reject(from.id(), to.id()));
    }

    /// With `false`, no tunnel from, to or through a machine opens. Its broken links then separate it from those peers,
    /// as in a cluster that cannot relay yet.
    pub fn set_relaying(&self, machine: &Machine, relays: bool) {
        self.0.set_relaying(machine.id(), relays);
    }

    /// Blocks every send to and from a machine until [`Network::thaw`]. Its connections stay open and dials succeed,
    /// so its peers see a paused process, but its tasks keep running.
    pub fn freeze(&self, machine: &Machine) {
        self.0
            .rewire("freeze", |wiring| wiring.set_frozen(machine.id(), true));
    }

    /// Lets the blocked sends of a frozen machine and its peers proceed.
    pub fn thaw(&self, machine: &Machine) {
        self.0
            .rewire("thaw", |wiring| wiring.set_frozen(machine.id(), false));
    }

    /// Sets the machine ID that its programs report; they have none by default. Machines with the same ID model
    /// containers on one host.
    pub fn set_machine_id(&self, machine: &Machine, machine_id: u128) {
        self.0.set_machine_id(machine.id(), machine_id);
    }

    /// Opens the ways between two machines again.
    pub fn heal_between(&self, one: &Machine, other: &Machine) {
        self.0.rewire("heal", |wiring| {
            wiring.heal(one.id(), other.id());
            wiring.heal(other.id(), one.id());
        });
    }

    /// Opens all ways again. Delays and breaks stay as they were set.
    pub fn heal(&self) {
        self.0.rewire("heal", |wiring| wiring.heal_all());
    }

    /// Sets how every way behaves, the ones that had settings of their own included.
    pub fn set_all(&self, settings: LinkSettings) {
        self.0
            .rewire("settings", |wiring| wiring.set_everywhere(settings));
    }

    /// Sets how one way behaves.
    pub fn set_link(&self, from: &Machine, to: &Machine, settings: LinkSettings) {
        self.0.rewire("settings", |wiring| {
            wiring.set_link(from.id(), to.id(), settings);
        });
    }

    /// Drops `percent` of the packets in one direction, until it is set to 0. Retransmissions delay frames by 200 ms and
    /// more, with backoff, and a connection that makes no progress for 6 s breaks.
    ///
    /// # Panics
    /// If `percent` exceeds 100.
    pub fn set_loss(&self, from: &Machine, to: &Machine, percent: u32) {
        assert!(percent <= 100, "a link cannot lose {percent}%");
        self.0.rewire("loss", |wiring| {
            wiring.impairment(from.id(), to.id()).loss_percent = percent;
        });
    }

    /// Drops the frames above `bytes` in one direction, as a wrong MTU does, until it is set to `None`. Such a frame
    /// blocks its connection, which breaks after 6 s. Dials and other connections work.
    pub fn set_frame_limit(&self, from: &Machine, to: &Machine, bytes: Option<usize>) {
        self.0.rewire("frame limit", |wiring| {
            wiring.impairment(from.id(), to.id()).frame_bytes_max = bytes;
        });
    }

    /// Limits what a machine sends to all others together; `None` removes the limit.
    pub fn set_uplink(&self, machine: &Machine, bytes_per_second: Option<u64>) {
        self.0.set_uplink(machine.id(), bytes_per_second);
    }

    /// Gives a machine the cluster secret or a token. Peers see the result of the TLS handshake, which is not simulated.
    pub fn set_principal(&self, machine: &Machine, principal: polyfs_schema::security::Principal) {
        self.0.set_principal(machine.id(), principal);
    }

    /// The bytes that a machine has sent to others so far.
    #[must_use]
    pub fn bytes_sent(&self, machine: &Machine) -> u64 {
        self.0.bytes_sent(machine.id())
    }

    /// Sets how long frames are on every way, with nothing else wrong.
    pub fn set_delay(&self, delay: Range<Duration>) {
        self.set_all(LinkSettings {
            delay,
            ..LinkSettings::default()
        });
    }

    /// Breaks all connections between two machines, as a firewall's reset would.
    pub fn break_between(&self, one: &Machine, other: &Machine) {
        self.0.break_between(one.id(), other.id());
    }

    /// Gives a machine another address. Connections it has go on; its name leads to the new one.
    ///
    /// # Panics
    /// When the address is taken.
    pub fn set_address(&self, machine: &Machine, ip: IpAddr) {
        self.0
            .rewire("address", |wiring| wiring.set_ip(machine.id(), ip));
    }
}
