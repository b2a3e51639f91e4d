//! What goes wrong while clients work.
//!
//! Owns the table of faults: how each begins, and how it ends. When it does is the run's affair.

pub(crate) mod admin;
mod changes;
pub(crate) mod gray;

use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand_chacha::ChaCha8Rng;

use self::gray::GrayFault;
use crate::cluster::Cluster;
use crate::log::Reach;
use crate::network::Machine;
use crate::slow_disk::Latencies;

/// What ends a fault, without waiting for the nodes that it starts; the network heals anyway.
pub(crate) type Undo = Box<dyn FnOnce(&mut Cluster) -> Result<()>>;

/// A fault that has begun.
pub(crate) struct Harm {
    /// In words.
    pub(crate) what: String,
    /// See there.
    pub(crate) reach: Reach,
    /// See there.
    pub(crate) undo: Undo,
}

impl Harm {
    fn reaching(self, reach: Reach) -> Self {
        Self { reach, ..self }
    }

    /// Both at a time.
    fn and(self, other: Self) -> Self {
        Self {
            what: format!("{}; {}", self.what, other.what),
            reach: self.reach.max(other.reach).with_majority(),
            undo: Box::new(|cluster| (self.undo)(cluster).and_then(|()| (other.undo)(cluster))),
        }
    }
}

/// A kind of fault.
pub(crate) struct Nemesis {
    /// What `--nemesis` says.
    pub(crate) name: &'static str,
    /// In one line.
    pub(crate) about: &'static str,
    /// Begins one.
    pub(crate) begin: fn(&mut Cluster, &mut ChaCha8Rng) -> Result<Harm>,
}

impl Nemesis {
    /// Whether it may fill a disk: each node needs one of its own then.
    pub(crate) fn fills_disks(&self) -> bool {
        ["full", "mixed"].contains(&self.name)
    }

    /// Whether it delays disk operations.
    pub(crate) fn slows_disks(&self) -> bool {
        ["power-cut", "slow-sync", "data-disk", "slow-reads"].contains(&self.name)
    }
}

/// Those that end or stop the processes of nodes.
const OF_NODES: &[&str] = &["kill", "pause"];
/// Those of the network.
const OF_WAYS: &[&str] = &[
    "halves",
    "ring",
    "bridge",
    "one-way",
    "isolated-master",
    "slow",
];
/// Those of other processes.
const OF_OTHERS: &[&str] = &["waypoint", "clients"];

/// All of them.
pub(crate) const TABLE: &[Nemesis] = &[
    nemesis("none", "nothing: what a quiet cluster does", |_, _| {
        harm("nothing", |_| Ok(()))
    }),
    nemesis(
        "kill",
        "kill -9 of a node, which comes back",
        |cluster, random| {
            let node = any(cluster, random);
            cluster.driver.kill(node)?;
            harm(format!("node {node} killed"), move |cluster| {
                cluster.launch(node)
            })
        },
    ),
    nemesis(
        "pause",
        "a node stands still (SIGSTOP)",
        |cluster, random| {
            let node = any(cluster, random);
            cluster.driver.signal(node, Signal::SIGSTOP)?;
            harm(format!("node {node} paused"), move |cluster| {
                cluster.driver.signal(node, Signal::SIGCONT)
            })
        },
    ),
    nemesis(
        "restart-all",
        "kill -9 of all nodes at once",
        |cluster, _| {
            (0..cluster.size()).try_for_each(|node| cluster.driver.kill(node))?;
            let harm = harm("all nodes killed", |cluster| {
                (0..cluster.size()).try_for_each(|node| cluster.launch(node))
            });
            Ok(harm?.reaching(Reach::Majority))
        },
    ),
    nemesis(
        "power-cut",
        "all nodes, or a node and a mount, killed while their syncs lag, so that they lose what is in memory",
        power_cut,
    ),
    nemesis(
        "halves",
        "the nodes in two parts that don't hear each other; mounts reach both",
        |cluster, random| {
            let mut machines = cluster.machines();
            machines.shuffle(random);
            let (one, other) = machines.split_at(machines.len() / 2);
            cluster.network().part(one, other)?;
            let what = format!("{} cut off from the other nodes", names(one));
            if one.len() == 1 {
                harm(what, |_| Ok(()))
            } else {
                parted(what)
            }
        },
    ),
    nemesis(
        "ring",
        "every node hears a majority, no two the same",
        |cluster, random| {
            let mut machines = cluster.machines();
            machines.shuffle(random);
            ring(cluster, &machines)?;
            parted(format!("ring of {}", names(&machines)))
        },
    ),
    nemesis(
        "bridge",
        "two halves that only one node hears both of",
        |cluster, random| {
            let mut machines = cluster.machines();
            machines.shuffle(random);
            machines.pop();
            let (one, other) = machines.split_at(machines.len() / 2);
            cluster.network().part(one, other)?;
            parted(format!(
                "{} and {} cut apart but for one",
                names(one),
                names(other)
            ))
        },
    ),
    nemesis(
        "one-way",
        "a node that hears the others and is not heard, or the reverse",
        |cluster, random| {
            let machine = cluster.machine(any(cluster, random));
            let is_mute = random.random();
            for other in others(cluster, machine) {
                let (from, to) = if is_mute {
                    (machine, other)
                } else {
                    (other, machine)
                };
                cluster.network().cut(from, to)?;
            }
            let how = if is_mute {
                "is not heard by"
            } else {
                "does not hear"
            };
            harm(
                format!("{} {how} the other nodes", names(&[machine])),
                |_| Ok(()),
            )
        },
    ),
    nemesis(
        "isolated-master",
        "the master alone, cut off from all other nodes",
        |cluster, random| {
            let node = cluster.master().unwrap_or_else(|| any(cluster, random));
            let machine = cluster.machine(node);
            cluster
                .network()
                .part(&[machine], &others(cluster, machine))?;
            harm(
                format!("{}, the master, isolated", names(&[machine])),
                |_| Ok(()),
            )
        },
    ),
    nemesis(
        "slow",
        "a node behind a line of 2 Mbit/s",
        |cluster, random| {
            let machine = cluster.machine(any(cluster, random));
            cluster.network().slow(machine, "2mbit")?;
            harm(format!("{} slow", names(&[machine])), |_| Ok(()))
        },
    ),
    nemesis(
        "full",
        "the disk of a node full to the last byte",
        |cluster, random| {
            let node = any(cluster, random);
            cluster.fill(node)?;
            harm(format!("disk of node {node} full"), move |cluster| {
                cluster.make_room(node)
            })
        },
    ),
    nemesis(
        "wipe",
        "a node loses all its data and comes back empty",
        // Always the same: nothing replaces what was lost before the master gives the old node up.
        |cluster, _| {
            let node = cluster.size() - 1;
            cluster.wipe(node)?;
            harm(format!("node {node} wiped"), move |cluster| {
                cluster.launch(node)
            })
        },
    ),
    nemesis("waypoint", "the waypoint killed", |cluster, _| {
        cluster.driver.kill_waypoint()?;
        harm("waypoint killed", |cluster| {
            cluster.driver.restart_waypoint(&[])
        })
    }),
    nemesis(
        "clients",
        "a mount killed under its clients, who go on with a new one",
        |cluster, random| {
            let mount = random.random_range(0..cluster.seats().len());
            cluster.kill_mount(mount)?;
            let harm = harm(format!("mount {mount} killed"), move |cluster| {
                cluster.mount(mount)
            });
            Ok(harm?.reaching(Reach::Mount))
        },
    ),
    nemesis(
        "machine",
        "a node and a mount killed together, as when their machine fails",
        |cluster, random| {
            let node = one_of(&["kill"], cluster, random)?;
            let both = node.and(one_of(&["clients"], cluster, random)?);
            Ok(both.reaching(Reach::Mount))
        },
    ),
    nemesis(
        "mixed",
        "any of the above but `wipe`, one after the other",
        |cluster, random| {
            let all = [
                OF_NODES,
                OF_WAYS,
                OF_OTHERS,
                &["restart-all", "full", "machine"],
            ];
            one_of(&all.concat(), cluster, random)
        },
    ),
    nemesis(
        "combined",
        "a fault of the network and a node killed or paused, at times the waypoint or a mount too",
        |cluster, random| {
            let mut harm = one_of(OF_NODES, cluster, random)?;
            harm = harm.and(one_of(OF_WAYS, cluster, random)?);
            if random.random() {
                harm = harm.and(one_of(OF_OTHERS, cluster, random)?);
            }
            Ok(harm)
        },
    ),
    nemesis(
        "join",
        "a new node takes replicas; later it is drained and removed",
        changes::join,
    ),
    nemesis(
        "drain",
        "a node gives all its replicas to others",
        changes::drain,
    ),
    nemesis(
        "loss",
        "a node killed for good, given up after 6 s, and a new one in its place",
        changes::loss,
    ),
    nemesis(
        "split-storm",
        "ever smaller regions, down to 1 KiB",
        changes::split_storm,
    ),
    nemesis(
        "rolling-restart",
        "SIGTERM and a new start of each node, one by one",
        changes::rolling_restart,
    ),
    nemesis(
        "slow-sync",
        "a node's syncs take 500 ms, 2 s or 5 s",
        |cluster, random| {
            gray::on_any_node(
                &[500, 2_000, 5_000].map(GrayFault::SlowSyncs),
                cluster,
                random,
            )
        },
    ),
    nemesis(
        "data-disk",
        "a node's data disk is slow or hangs, and its log works",
        |cluster, random| {
            gray::on_any_node(
                &[500, gray::HANGS].map(GrayFault::SlowDataDisk),
                cluster,
                random,
            )
        },
    ),
    nemesis(
        "slow-reads",
        "a node's reads of file data are slow or hang",
        |cluster, random| {
            gray::on_any_node(
                &[500, gray::HANGS].map(GrayFault::SlowReads),
                cluster,
                random,
            )
        },
    ),
    nemesis("starved", "a node gets 1% of a core", |cluster, random| {
        gray::on_any_node(&[GrayFault::Starved], cluster, random)
    }),
    nemesis(
        "lossy",
        "a node's link loses 15% of its packets, one way or both",
        |cluster, random| {
            gray::on_any_node(&gray::DIRECTIONS.map(GrayFault::Lossy), cluster, random)
        },
    ),
    nemesis(
        "large-packets",
        "a node's link drops full packets, one way or both",
        |cluster, random| {
            gray::on_any_node(
                &gray::DIRECTIONS.map(GrayFault::DropsLargePackets),
                cluster,
                random,
            )
        },
    ),
    nemesis(
        "cut-link",
        "one link from a node to another, or to a mount, is cut one way or both",
        gray::cut_any_link,
    ),
];

type Begin = fn(&mut Cluster, &mut ChaCha8Rng) -> Result<Harm>;

const fn nemesis(name: &'static str, about: &'static str, begin: Begin) -> Nemesis {
    Nemesis { name, about, begin }
}

/// Begins the fault of one of these nemeses.
pub(crate) fn one_of(
    names: &[&str],
    cluster: &mut Cluster,
    random: &mut ChaCha8Rng,
) -> Result<Harm> {
    let name = names.choose(random).expect("there are some");
    let nemesis = TABLE.iter().find(|nemesis| nemesis.name == *name);
    (nemesis.expect("a name of the table").begin)(cluster, random)
}

/// Syncs are delayed before they write. So leaders reply from memory, and a kill loses those entries.
fn power_cut(cluster: &mut Cluster, random: &mut ChaCha8Rng) -> Result<Harm> {
    let set_syncs = |cluster: &Cluster, sync_ms| {
        let latencies = Latencies {
            sync_ms,
            ..Latencies::default()
        };
        (0..cluster.size()).try_for_each(|node| cluster.slow_disks()?.set(node, latencies))
    };
    set_syncs(cluster, 40)?;
    std::thread::sleep(Duration::from_secs(2));
    let harm = one_of(&["restart-all", "machine"], cluster, random)?;
    set_syncs(cluster, 0)?;
    Ok(harm)
}

/// Of the ways between several nodes.
fn parted(what: String) -> Result<Harm> {
    Ok(harm(what, |_| Ok(()))?.reaching(Reach::Majority))
}

/// Of one node.
fn harm(
    what: impl Into<String>,
    undo: impl FnOnce(&mut Cluster) -> Result<()> + 'static,
) -> Result<Harm> {
    Ok(Harm {
        what: what.into(),
        reach: Reach::Node,
        undo: Box::new(undo),
    })
}

/// Mostly the master: it leads the regions too, until a fault parts them, and followers are hardly missed.
fn any(cluster: &Cluster, random: &mut ChaCha8Rng) -> usize {
    let drawn = random.random_range(0..cluster.size());
    let master = random.random_ratio(2, 3).then(|| cluster.master());
    master.flatten().unwrap_or(drawn)
}

fn others(cluster: &Cluster, machine: Machine) -> Vec<Machine> {
    cluster
        .machines()
        .into_iter()
        .filter(|other| *other != machine)
        .collect()
}

/// Each hears itself and its neighbours on both sides, as many as make a majority.
fn ring(cluster: &Cluster, machines: &[Machine]) -> Result<()> {
    let count = machines.len();
    let reach = (count / 2).div_ceil(2);
    for (at, from) in machines.iter().enumerate() {
        for (other, to) in machines.iter().enumerate() {
            let apart = at.abs_diff(other).min(count - at.abs_diff(other));
            if apart > reach {
                cluster.network().cut(*from, *to)?;
            }
        }
    }
    Ok(())
}

/// Nodes as logs and directories call them.
fn names(machines: &[Machine]) -> String {
    let names = machines.iter().map(|machine| (machine.0 - 1).to_string());
    format!("node {}", names.collect::<Vec<_>>().join(", "))
}
