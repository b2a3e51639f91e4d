//! The simulated machines of a test and their faults, addressed by host name.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Lane;
use polyfs_runtime_sim::{LinkSettings, Machine, Network, SimRuntime, World};

const LANES: [Lane; 3] = [Lane::Log, Lane::Checkpoint, Lane::Read];

/// A network of its own. Machines are added when they are first named. Clones are the same network.
#[derive(Clone)]
pub(crate) struct Fabric {
    world: World,
    hosts: Arc<Mutex<BTreeMap<String, Host>>>,
}

struct Host {
    machine: Machine,
    ip: Ipv4Addr,
    /// The runtime of its current boot.
    runtime: Option<SimRuntime>,
}

impl Default for Fabric {
    fn default() -> Self {
        let world = super::WORLD.with_borrow(|world| world.as_ref().map(World::separate));
        let world = world.expect("a test runs inside `once` or `each`");
        world.network().set_all(LinkSettings {
            delay: Duration::ZERO..Duration::ZERO,
            ..LinkSettings::default()
        });
        Self {
            world,
            hosts: Arc::default(),
        }
    }
}

impl Fabric {
    fn with_host<T>(&self, name: &str, action: impl FnOnce(&mut Host) -> T) -> T {
        let mut hosts = self.hosts.lock();
        let ip = Ipv4Addr::new(10, 0, 0, u8::try_from(hosts.len() + 1).expect("few hosts"));
        action(hosts.entry(name.to_owned()).or_insert_with(|| {
            let machine = self.world.machine_at(name, ip.into());
            // `m1.a` is a container on `m1`.
            let physical = name.bytes().take_while(|byte| *byte != b'.');
            let id = physical.fold(0, |id, byte| (id << 8) | u128::from(byte));
            self.world.network().set_machine_id(&machine, id);
            // The shortest delay: work starts at once and completes one timer tick later.
            let delay = Duration::from_nanos(1);
            for lane in LANES {
                machine.disk().set_delay(lane, delay..delay);
            }
            Host {
                machine,
                ip,
                runtime: None,
            }
        }))
    }

    pub(crate) fn machine(&self, name: &str) -> Machine {
        self.with_host(name, |host| host.machine.clone())
    }

    /// The address that its peers see.
    pub(crate) fn ip(&self, name: &str) -> Ipv4Addr {
        self.with_host(name, |host| host.ip)
    }

    /// The bytes that a machine has sent so far.
    pub(crate) fn bytes_sent(&self, name: &str) -> u64 {
        self.world.network().bytes_sent(&self.machine(name))
    }

    /// The runtime of a machine, which is booted if necessary.
    pub(crate) fn host(&self, name: &str) -> SimRuntime {
        self.with_host(
            name,
            |Host {
                 machine, runtime, ..
             }| { runtime.get_or_insert_with(|| machine.attach()).clone() },
        )
    }

    /// Closes a machine's connections and listeners, as the end of its process does.
    pub(crate) fn kill(&self, name: &str) {
        self.with_host(name, |host| {
            host.runtime = None;
            host.machine.kill();
        });
    }

    /// Breaks all connections between two machines; with `stay`, dials fail until they are healed, and
    /// neither uses a relay any more.
    pub(crate) fn cut(&self, a: &str, b: &str, stay: bool) {
        let (a, b) = (self.machine(a), self.machine(b));
        self.world.network().break_between(&a, &b);
        if stay {
            self.world.network().reject_between(&a, &b);
            self.world.network().set_relaying(&a, false);
            self.world.network().set_relaying(&b, false);
        }
    }

    /// The network, for faults that a relay may mask.
    pub(crate) fn network(&self) -> Network {
        self.world.network()
    }

    /// Delays the links between the hosts named so far, except those on one physical machine.
    pub(crate) fn delay_between_machines(&self, one_way: Duration) {
        let hosts = self.hosts.lock();
        for (name, from) in hosts.iter() {
            for (_, to) in hosts
                .iter()
                .filter(|(it, _)| it.split('.').next() != name.split('.').next())
            {
                let settings = LinkSettings {
                    delay: one_way..one_way,
                    ..LinkSettings::default()
                };
                self.world
                    .network()
                    .set_link(&from.machine, &to.machine, settings);
            }
        }
    }

    /// Lets two machines connect again.
    pub(crate) fn heal(&self, a: &str, b: &str) {
        let (a, b) = (self.machine(a), self.machine(b));
        self.world.network().heal_between(&a, &b);
    }

    /// Makes a machine look paused to its peers: its connections stay open, but carry nothing.
    pub(crate) fn freeze(&self, name: &str) {
        self.world.network().freeze(&self.machine(name));
    }

    /// Delivers what was blocked.
    pub(crate) fn thaw(&self, name: &str) {
        self.world.network().thaw(&self.machine(name));
    }

    /// A machine's disk completes no work until it is resumed.
    pub(crate) fn stall_disk(&self, name: &str) {
        for lane in LANES {
            self.stall_lane(name, lane);
        }
    }

    /// The same for one lane.
    pub(crate) fn stall_lane(&self, name: &str, lane: Lane) {
        self.machine(name).disk().pause_lane(lane);
    }

    pub(crate) fn resume_disk(&self, name: &str) {
        self.machine(name).disk().resume_lanes();
    }
}
