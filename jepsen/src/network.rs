//! A network of its own for each run: every machine is a network namespace with one cable to a common switch.
//!
//! Owns namespaces, addresses, cut directions and slow cables. Nothing of it touches the machine's own network, and all of
//! it goes with the value. Deliberately knows nothing of what runs on the machines.
//!
//! One direction between two machines is cut by teaching the sender a hardware address that nobody has: its frames leave
//! and are thrown away, as by a broken cable. No packet filter is needed for that. Loss and size limits need nftables.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use polyfs_processes::{self as processes, Echo};

/// A machine, by its number in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Machine(pub(crate) usize);

/// What nobody's cable has: a locally administered address (IEEE 802).
const NOBODY: &str = "02:00:00:00:00:01";
/// A run's namespaces are called this, its process id, and which machine they are.
const PREFIX: &str = "pj";
const LIMIT: Duration = Duration::from_secs(20);
/// Machines that a network may have: their addresses end in 1 to this.
pub(crate) const MACHINES_MAX: usize = 250;

/// Which packets a link drops.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dropped {
    /// This percentage, at random.
    Percent(u8),
    /// Those above this size, as with a wrong MTU.
    AboveBytes(u16),
}

/// See the module.
pub(crate) struct Network {
    prefix: String,
    machines: usize,
    /// The machines that have a packet filter.
    filtered: Mutex<BTreeSet<Machine>>,
}

impl Network {
    /// A network of so many machines, whole and fast.
    pub(crate) fn new(machines: usize) -> Result<Self> {
        ensure!(machines <= MACHINES_MAX, "{machines} machines are too many");
        remove_abandoned()?;
        let prefix = format!("{PREFIX}{}", std::process::id());
        let network = Self {
            prefix,
            machines,
            filtered: Mutex::default(),
        };
        let switch = network.namespace("sw");
        let mut names = format!("netns add {switch}\n");
        for machine in network.all() {
            writeln!(names, "netns add {}", network.of(machine))?;
        }
        ip(&[], &names)
            .context("network namespaces can't be made: root and iproute2 are needed")?;
        let mut wires = "link add hub type bridge\nlink set hub up\n".to_owned();
        for machine in network.all() {
            let (port, name) = (format!("p{}", machine.0), network.of(machine));
            writeln!(
                wires,
                "link add {port} type veth peer name eth0 netns {name}"
            )?;
            writeln!(wires, "link set {port} master hub up")?;
        }
        ip(&["-n", &switch], &wires)?;
        for machine in network.all() {
            let address = network.address(machine);
            let own =
                format!("link set lo up\naddress add {address}/24 dev eth0\nlink set eth0 up\n");
            ip(&["-n", &network.of(machine)], &own)?;
        }
        Ok(network)
    }

    /// Every machine.
    pub(crate) fn all(&self) -> impl Iterator<Item = Machine> + use<> {
        (0..self.machines).map(Machine)
    }

    fn namespace(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    fn of(&self, machine: Machine) -> String {
        self.namespace(&machine.0.to_string())
    }

    /// Where others reach a machine.
    pub(crate) fn address(&self, machine: Machine) -> String {
        format!("10.77.0.{}", machine.0 + 1)
    }

    /// A command that runs on a machine: it shares everything with us but the network, so its mounts are ours too.
    pub(crate) fn command(&self, machine: Machine, program: &Path) -> Command {
        let mut command = processes::command("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.of(machine)));
        command.arg("--").arg(program);
        command
    }

    /// What `from` sends to `to` is lost from now on, unannounced. The other direction stays.
    pub(crate) fn cut(&self, from: Machine, to: Machine) -> Result<()> {
        let to = self.address(to);
        let lost = format!("neighbour replace {to} lladdr {NOBODY} dev eth0 nud permanent\n");
        ip(&["-n", &self.of(from)], &lost)
    }

    /// Whatever is sent by any machine of one side to any of the other is lost, both ways.
    pub(crate) fn part(&self, one: &[Machine], other: &[Machine]) -> Result<()> {
        for (from, to) in one
            .iter()
            .flat_map(|from| other.iter().map(move |to| (*from, *to)))
        {
            self.cut(from, to)?;
            self.cut(to, from)?;
        }
        Ok(())
    }

    /// Drops packets from these machines as they arrive at `to`, so that their senders get no error.
    pub(crate) fn drop_packets(
        &self,
        from: &[Machine],
        to: Machine,
        dropped: Dropped,
    ) -> Result<()> {
        let sources = Vec::from_iter(from.iter().map(|it| self.address(*it))).join(", ");
        let condition = match dropped {
            Dropped::Percent(percent) => format!("numgen random mod 100 < {percent}"),
            Dropped::AboveBytes(bytes) => format!("meta length > {bytes}"),
        };
        self.nft(
            to,
            &format!(
                "add table ip faults; add chain ip faults input {{ type filter hook input priority 0; }}; \
                 add rule ip faults input ip saddr {{ {sources} }} {condition} drop"
            ),
        )?;
        self.filtered.lock().insert(to);
        Ok(())
    }

    fn nft(&self, machine: Machine, commands: &str) -> Result<()> {
        let mut command = self.command(machine, Path::new("nft"));
        processes::check("nft (of nftables)", command.arg(commands), LIMIT).map(drop)
    }

    /// What a machine sends passes at `rate` (as tc(8) writes it) and waits in line for up to 200 ms.
    pub(crate) fn slow(&self, machine: Machine, rate: &str) -> Result<()> {
        self.tc(
            machine,
            &[
                "replace", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "32kb", "latency",
                "200ms",
            ],
        )
    }

    /// The bytes that a machine has sent so far.
    pub(crate) fn sent_bytes(&self, machine: Machine) -> Result<u64> {
        let mut command = processes::command("ip");
        command.args([
            "-n",
            &self.of(machine),
            "-json",
            "-stats",
            "link",
            "show",
            "eth0",
        ]);
        let text = processes::check("ip", &mut command, LIMIT)?;
        let links: serde_json::Value = serde_json::from_str(&text)?;
        let bytes = links[0]["stats64"]["tx"]["bytes"].as_u64();
        bytes.with_context(|| format!("ip printed no counter: {text}"))
    }

    /// Everybody reaches everybody again, at full speed.
    pub(crate) fn heal(&self) -> Result<()> {
        let filtered = std::mem::take(&mut *self.filtered.lock());
        for machine in filtered {
            self.nft(machine, "delete table ip faults")?;
        }
        for machine in self.all() {
            // Not `neighbour del`: it ends a batch at the first address that the machine does not know, even with -force.
            ip(
                &["-n", &self.of(machine)],
                "neighbour flush dev eth0 nud permanent\n",
            )?;
            // Fails where nothing was slowed down.
            let _was_fast = self.tc(machine, &["delete", "dev", "eth0", "root"]);
        }
        Ok(())
    }

    fn tc(&self, machine: Machine, arguments: &[&str]) -> Result<()> {
        let mut command = processes::command("tc");
        command
            .args(["-n", &self.of(machine), "qdisc"])
            .args(arguments);
        processes::check("tc", &mut command, LIMIT).map(drop)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let mut gone = format!("netns del {}\n", self.namespace("sw"));
        for machine in self.all() {
            let _written = writeln!(gone, "netns del {}", self.of(machine));
        }
        let _reported_by_the_next_run = ip(&["-force"], &gone);
    }
}

/// Takes away what runs that were killed have left.
fn remove_abandoned() -> Result<()> {
    let Ok(entries) = std::fs::read_dir("/run/netns") else {
        // Nobody has made a namespace yet.
        return Ok(());
    };
    let mut gone = String::new();
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let process = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next());
        if process.is_some_and(|id| !Path::new("/proc").join(id).exists()) {
            writeln!(gone, "netns del {name}")?;
        }
    }
    ip(&["-force"], &gone)
}

/// Several `ip` commands in one process.
fn ip(options: &[&str], commands: &str) -> Result<()> {
    let script = r#"commands=$1; shift; printf '%s' "$commands" | ip "$@" -batch -"#;
    let mut arguments = vec![commands];
    arguments.extend(options);
    let finished = processes::run(&mut processes::bash(script, &arguments), LIMIT, Echo::Hide)?;
    ensure!(
        finished.success() || options.contains(&"-force"),
        "ip {options:?}:\n{commands}\n{}",
        finished.tail()
    );
    Ok(())
}
