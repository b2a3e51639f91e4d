//! Finds the program behind a calling thread: its container, or else its process (P22).
//!
//! A container is the processes with one container ID in their cgroup, or else in one foreign PID namespace. Its first process
//! stands for it, so that a container that starts again is a new program.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_client::programs::{Program, ProgramId};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::time::Timestamp;
use procfs::process::Stat;

use crate::process::proc_files;

/// A thread's program is looked up again after this long. No host reuses a thread ID sooner.
const CACHE_LIFE: Duration = Duration::from_secs(1);
/// A cache is emptied at this size.
const CACHED_MAX: usize = 4096;
/// Reading `stat` waits for the process's execve(2), which may wait for this mount.
const STAT_LIMIT: Duration = Duration::from_secs(2);
/// Beyond this, the wall clock has been set.
const CLOCK_STEP_MIN: Duration = Duration::from_millis(100);
/// A program's ID has its process ID in these low bits, and its start time above them.
const PID_BITS: u32 = 22;
const CONTAINER_ID_DIGITS: usize = 64;
const DEPTH_MAX: usize = 256;

/// The process that stands for a program; `None` for a container's ID and for invisible callers.
pub(crate) fn pid_of(id: ProgramId) -> Option<u32> {
    let pid = u32::try_from(id.0 % (1 << PID_BITS)).ok();
    pid.filter(|pid| *pid != 0 && !id.is_container())
}

/// What the processes of one container have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Container {
    Id(ProgramId),
    PidNamespace(u64),
}

#[derive(Clone, Copy, Debug)]
struct Process {
    id: ProgramId,
    parent: u32,
}

#[derive(Debug)]
struct Cache<K, V>(Mutex<SortedMap<K, (Duration, V)>>);

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Mutex::new(SortedMap::new()))
    }
}

impl<K: Ord, V: Clone> Cache<K, V> {
    /// `find` gets the expired value, and runs without the lock.
    fn get(&self, key: K, find: impl FnOnce(Option<V>) -> Option<V>) -> Option<V> {
        let (now, cached) = (uptime(), self.0.lock().get(&key).cloned());
        if let Some((_, value)) = cached.as_ref().filter(|(until, _)| now < *until) {
            return Some(value.clone());
        }
        let value = find(cached.map(|(_, value)| value))?;
        let mut entries = self.0.lock();
        if entries.len() >= CACHED_MAX {
            entries.clear();
        }
        entries.insert(key, (now + CACHE_LIFE, value.clone()));
        Some(value)
    }
}

/// The programs of this machine.
#[derive(Debug)]
pub(crate) struct Programs {
    threads: Cache<u32, Arc<Program>>,
    processes: Cache<u32, Process>,
    first_processes: Cache<Container, u32>,
    /// The containers that the mount itself is in. Its neighbours there count as separate programs.
    own: Vec<Container>,
    /// When the machine started, by the wall clock.
    boot: Mutex<Duration>,
    invisible: Arc<Program>,
}

impl Programs {
    pub(crate) fn new() -> Self {
        let invisible = Program::new(ProgramId::INVISIBLE, Vec::new(), Timestamp::default());
        let pid = std::process::id();
        let ids = container_ids(pid).into_iter().map(Container::Id);
        Self {
            threads: Cache::default(),
            processes: Cache::default(),
            first_processes: Cache::default(),
            own: ids.chain(pid_namespace(pid)).collect(),
            boot: Mutex::default(),
            invisible: Arc::new(invisible),
        }
    }

    /// `None` if the thread has exited.
    pub(crate) fn of_thread(&self, tid: u32) -> Option<Arc<Program>> {
        if tid == 0 || !proc_files::shows_callers() {
            return Some(Arc::clone(&self.invisible));
        }
        self.threads.get(tid, |_| {
            let status = proc_files::text(tid, "status")?;
            // A kernel thread works for callers of its own, such as the clients of an NFS server.
            match field(&status, "PPid:")? == 2 && !status.contains("\nVmSize:") {
                true => Some(Arc::clone(&self.invisible)),
                false => self.of_process(field(&status, "Tgid:")?),
            }
        })
    }

    /// The program, unless it has exited.
    pub(crate) fn find(&self, id: ProgramId) -> Option<Arc<Program>> {
        if id == ProgramId::INVISIBLE {
            return Some(Arc::clone(&self.invisible));
        }
        let Some(pid) = pid_of(id) else {
            return self.of_process(self.first_process(Container::Id(id))?);
        };
        let is_running = is_alive(pid) && self.process(pid)?.id == id;
        is_running.then(|| self.of_process(pid))?
    }

    /// The processes below a program's, and in its container.
    pub(crate) fn descendants(&self, id: ProgramId) -> Vec<ProgramId> {
        let container = match pid_of(id) {
            Some(pid) => self.container(pid),
            None => id.is_container().then_some(Container::Id(id)),
        };
        let mut children: SortedMap<u32, Vec<u32>> = SortedMap::new();
        let mut pending = Vec::from_iter(pid_of(id));
        for pid in all_pids() {
            children
                .entry(parent_of(pid).unwrap_or(0))
                .or_default()
                .push(pid);
            if container.is_some() && self.container(pid) == container {
                pending.push(pid);
            }
        }
        let mut found = SortedSet::new();
        while let Some(pid) = pending.pop() {
            pending.extend(children.remove(&pid).unwrap_or_default());
            found.extend(self.process(pid).map(|it| it.id).filter(|it| *it != id));
        }
        found.into_iter().collect()
    }

    fn of_process(&self, pid: u32) -> Option<Arc<Program>> {
        let container = self.container(pid);
        let first = container.and_then(|it| self.process(self.first_process(it)?));
        let Process { id, mut parent } = first.or_else(|| self.process(pid))?;
        let mut ancestors = Vec::new();
        if let Some(Container::Id(container)) = container {
            ancestors.push(container);
        }
        while parent != 0
            && ancestors.len() < DEPTH_MAX
            && let Some(process) = self.process(parent)
        {
            ancestors.push(process.id);
            parent = process.parent;
        }
        Some(Arc::new(Program::new(id, ancestors, self.start_of(id))))
    }

    fn process(&self, pid: u32) -> Option<Process> {
        self.processes.get(pid, |expired| {
            let (sender, read) = mpsc::channel();
            let job = move || sender.send(read_process(pid)).unwrap_or(());
            if !polyfs_threads::SHARED.run(Box::new(job)) {
                // The host refuses threads. Without an identity, a replaced program would go on writing.
                return read_process(pid);
            }
            read.recv_timeout(STAT_LIMIT).unwrap_or(expired)
        })
    }

    fn container(&self, pid: u32) -> Option<Container> {
        let is_foreign = |it: &Container| !self.own.contains(it);
        let id = container_ids(pid).pop().map(Container::Id);
        id.filter(is_foreign)
            .or_else(|| pid_namespace(pid).filter(is_foreign))
    }

    /// The oldest process of a container. Those that an operator starts in it do not descend from that one.
    fn first_process(&self, container: Container) -> Option<u32> {
        let is_member = |pid: &u32| self.container(*pid) == Some(container) && is_alive(*pid);
        self.first_processes.get(container, |expired| {
            expired.filter(is_member).or_else(|| {
                let members = SortedSet::from_iter(all_pids().filter(is_member));
                let is_root = |pid: &u32| parent_of(*pid).is_none_or(|it| !members.contains(&it));
                let roots = members.iter().copied().filter(is_root);
                pid_of(roots.filter_map(|pid| Some(self.process(pid)?.id)).min()?)
            })
        })
    }

    /// Rounded up, so that no change from before the start seems to follow it.
    fn start_of(&self, id: ProgramId) -> Timestamp {
        let millis = ((id.0 >> PID_BITS) + 1) * 1000 / procfs::ticks_per_second();
        let wall = read_clock(libc::CLOCK_REALTIME);
        let (measured, mut boot) = (wall.saturating_sub(uptime()), self.boot.lock());
        if boot.abs_diff(measured) > CLOCK_STEP_MIN {
            *boot = measured;
        }
        Timestamp::default() + *boot + Duration::from_millis(millis)
    }
}

fn read_process(pid: u32) -> Option<Process> {
    let stat = proc_files::read::<Stat>(pid, "stat")?;
    Some(Process {
        id: ProgramId(stat.starttime << PID_BITS | u64::from(pid)),
        parent: stat.ppid.try_into().ok()?,
    })
}

fn field(status: &str, name: &str) -> Option<u32> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().parse().ok()
}

fn parent_of(pid: u32) -> Option<u32> {
    field(&proc_files::text(pid, "status")?, "PPid:")
}

/// A process whose first thread has exited looks like a zombie too.
fn is_alive(pid: u32) -> bool {
    proc_files::text(pid, "status").is_some_and(|status| {
        !status.contains("\nState:\tZ") || field(&status, "Threads:") > Some(1)
    })
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn pid_namespace(pid: u32) -> Option<Container> {
    let link = std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok()?;
    let number = link.to_str()?.strip_prefix("pid:[")?.strip_suffix(']')?;
    number.parse().ok().map(Container::PidNamespace)
}

fn container_ids(pid: u32) -> Vec<ProgramId> {
    ids_in(&proc_files::text(pid, "cgroup").unwrap_or_default())
}

/// The container IDs in the deepest of these cgroups, outermost first.
fn ids_in(cgroups: &str) -> Vec<ProgramId> {
    let of_line = |line: &str| -> Vec<ProgramId> {
        let words = line.split(|it: char| !it.is_ascii_hexdigit());
        let ids = words.filter(|it| it.len() == CONTAINER_ID_DIGITS);
        ids.filter_map(ProgramId::of_container).collect()
    };
    cgroups
        .lines()
        .map(of_line)
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

/// The clock of the processes' start times.
fn uptime() -> Duration {
    read_clock(libc::CLOCK_BOOTTIME)
}

#[expect(
    unsafe_code,
    reason = "the standard library has no clock that counts from the boot"
)]
fn read_clock(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is valid for the call.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(
        time.tv_sec.try_into().unwrap_or(0),
        time.tv_nsec.try_into().unwrap_or(0),
    )
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_cgroups_of_each_runtime_name_their_container() {
        let [outer, inner] = ["1a", "2b"].map(|it| it.repeat(32));
        let of = |id: &str| ProgramId::of_container(id).unwrap();
        for cgroups in [
            format!("0::/system.slice/docker-{inner}.scope\n"),
            format!("4:memory:/docker/{inner}\n0::/\n"),
            format!("0::/../cri-containerd-{inner}.scope"),
            format!("0::/machine.slice/libpod-{inner}.scope/container"),
        ] {
            assert_eq!(ids_in(&cgroups), [of(&inner)], "{cgroups}");
        }
        let nested = format!("1:cpu:/docker/{outer}/docker/{inner}\n0::/docker/{outer}");
        assert_eq!(ids_in(&nested), [of(&outer), of(&inner)]);
        assert_eq!(ids_in("0::/user.slice/session-3.scope"), []);
    }

    #[test]
    fn a_child_belongs_to_its_parent_until_it_exits() {
        let programs = Programs::new();
        let own = programs
            .of_thread(nix::unistd::gettid().as_raw().cast_unsigned())
            .unwrap();
        assert_eq!(pid_of(own.id), Some(std::process::id()));
        let before = Timestamp::default() + read_clock(libc::CLOCK_REALTIME);
        let mut process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let child = programs.of_thread(process.id()).unwrap();
        assert!(child.belongs_to(own.id) && !own.belongs_to(child.id));
        assert!(child.started > before.earlier_by(CLOCK_STEP_MIN));
        assert!(programs.descendants(own.id).contains(&child.id));
        assert_eq!(programs.find(child.id), Some(Arc::clone(&child)));
        let reused = ProgramId(child.id.0 + (1 << PID_BITS));
        assert_eq!(programs.find(reused), None);
        process.wait().unwrap();
        assert_eq!(programs.find(child.id), None);
        assert_eq!(programs.of_thread(0).unwrap().id, ProgramId::INVISIBLE);
    }
}
