//! A program that returns after its mount's absence never changes its successor's files, and nobody else is fenced (P22).

mod checker;
mod locked_files;
mod outages;
mod replaced;
mod sharing;
mod upgrades;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use polyfs_client::programs::{Fact, FenceCause, Host, Program, ProgramId};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, Outcome, RenameMode};

use crate::calls::{self, File, attr, create, created, data, fsync, new_inode, release};
use crate::cluster::{Cluster, Config, ROOT};

/// The mount that stays, while mount 0 is absent.
const OTHER: usize = 1;

#[derive(Debug, Default)]
struct Records {
    running: BTreeMap<ProgramId, Arc<Program>>,
    facts: BTreeMap<Fact, u64>,
    reported: BTreeSet<ProgramId>,
}

/// The machine of mount 0.
#[derive(Debug, Default)]
struct Machine(Mutex<Records>);

impl Machine {
    fn records(&self) -> std::sync::MutexGuard<'_, Records> {
        self.0.lock().unwrap()
    }
}

impl Host for Machine {
    fn find(&self, id: ProgramId) -> Option<Arc<Program>> {
        let running = &self.records().running;
        let is_run_of = |it: &&Arc<Program>| id.is_container() && it.belongs_to(id);
        running
            .get(&id)
            .or(running.values().find(is_run_of))
            .cloned()
    }

    fn descendants(&self, id: ProgramId) -> Vec<ProgramId> {
        let running = &self.records().running;
        let below = running.values().filter(|it| it.ancestors.contains(&id));
        below.map(|it| it.id).collect()
    }

    fn save(&self, fact: Fact, value: Option<u64>) {
        match value {
            Some(value) => self.records().facts.insert(fact, value),
            None => self.records().facts.remove(&fact),
        };
    }

    fn report(&self, id: ProgramId, _: &FenceCause) {
        self.records().reported.insert(id);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    /// The master keeps the session.
    Retained,
    Expired,
    /// The client is handed over before it, and again after it.
    Reloaded,
    /// The client crashes during it.
    Crashed,
}

const ABSENCES: [Absence; 4] = [
    Absence::Retained,
    Absence::Expired,
    Absence::Reloaded,
    Absence::Crashed,
];

struct Bed {
    cluster: Cluster,
    machine: Arc<Machine>,
    last_id: u64,
}

impl Bed {
    fn new() -> Self {
        Self::with(Config::two_mounts(Level::BASE))
    }

    fn with(config: Config) -> Self {
        let mut bed = Self {
            cluster: Cluster::new(config),
            machine: Arc::default(),
            last_id: 0,
        };
        bed.connect();
        bed
    }

    fn connect(&mut self) {
        let facts = Vec::from_iter(self.machine.records().facts.clone());
        let host = Arc::<Machine>::clone(&self.machine);
        self.cluster.clients[0].set_host(self.cluster.now, host, facts);
    }

    fn spawn(&mut self, ancestors: &[ProgramId]) -> Arc<Program> {
        self.last_id += 1;
        self.spawn_as(ProgramId(self.last_id), ancestors)
    }

    fn spawn_as(&mut self, id: ProgramId, ancestors: &[ProgramId]) -> Arc<Program> {
        self.cluster.pass_millis(10);
        let program = Arc::new(Program::new(id, ancestors.into(), self.cluster.now.wall));
        self.machine
            .records()
            .running
            .insert(id, Arc::clone(&program));
        self.cluster.pass_millis(10);
        program
    }

    fn exit(&self, program: &Program) {
        self.machine.records().running.remove(&program.id);
    }

    #[track_caller]
    fn call(&mut self, program: &Arc<Program>, call: Call) -> Outcome {
        self.cluster.with_program(program).call(call)
    }

    fn mkdir(&mut self, name: &str) -> Ino {
        let (name, new) = (name.into(), new_inode(FileKind::Directory, 0o755));
        attr(self.cluster.call_on(
            OTHER,
            Call::Make {
                dir: ROOT,
                name,
                new,
            },
        ))
        .ino
    }

    /// Creates or opens a file, and buffers a write at its start.
    fn write(&mut self, program: &Arc<Program>, dir: Ino, name: &str, text: &str) -> File {
        let file = created(self.call(program, create(dir, name)));
        self.call(program, write(file, Some(0), text)).unwrap();
        file
    }

    /// Writes, syncs and closes a file.
    fn save(&mut self, program: &Arc<Program>, dir: Ino, name: &str, text: &str) -> Ino {
        let file = self.write(program, dir, name, text);
        self.call(program, fsync(file.0, Some(file.1))).unwrap();
        self.cluster.call(release(file)).unwrap();
        file.0
    }

    /// Makes calls on a file through the other mount.
    fn change_elsewhere(&mut self, dir: Ino, name: &str, calls: impl FnOnce(File) -> Vec<Call>) {
        let file = created(self.cluster.call_on(OTHER, create(dir, name)));
        for call in calls(file)
            .into_iter()
            .chain([fsync(file.0, None), release(file)])
        {
            self.cluster.call_on(OTHER, call).unwrap();
        }
    }

    fn save_elsewhere(&mut self, dir: Ino, name: &str, text: &str) {
        self.change_elsewhere(dir, name, |file| vec![write(file, Some(0), text)]);
    }

    fn read_elsewhere(&mut self, dir: Ino, name: &str) -> Bytes {
        let file = created(self.cluster.call_on(OTHER, create(dir, name)));
        let text = data(self.cluster.call_on(OTHER, calls::read(file, 0, 1 << 16)));
        self.cluster.call_on(OTHER, release(file)).unwrap();
        text
    }

    fn leave(&mut self, absence: Absence) {
        if absence == Absence::Reloaded {
            self.reload();
        }
        if absence == Absence::Expired {
            self.cluster.pause_beyond_session(0);
        }
        self.cluster.faults.crashed.insert(0);
        self.cluster.pass_millis(15_000);
    }

    /// The mount has yet to notice that it was absent.
    fn come_back(&mut self, absence: Absence) {
        if absence == Absence::Crashed {
            self.cluster.pause_beyond_session(0);
            self.cluster.restart(0);
            self.connect();
        }
        self.cluster.faults.crashed.remove(&0);
    }

    fn reload(&mut self) {
        self.cluster.reload(0);
        self.connect();
        self.cluster.pass_millis(1500);
    }

    /// The programs that the mount has reported, once it has had time to save everything.
    fn fenced(&mut self) -> Vec<ProgramId> {
        self.cluster.pass_millis(5000);
        Vec::from_iter(self.machine.records().reported.clone())
    }

    /// Tries a change that concerns no other program.
    fn can_write(&mut self, program: &Arc<Program>) -> bool {
        let outcome = self.call(program, create(ROOT, "probe"));
        if outcome == Err(FsError::Io) {
            return false;
        }
        self.cluster.call(release(created(outcome))).is_ok()
    }
}

fn write(file: File, offset: Option<u64>, text: &str) -> Call {
    calls::write(file, offset, Bytes::from(text.to_owned()))
}

const fn lock((ino, _): File, owner: u64, kind: LockKind) -> Call {
    calls::set_lock(
        ino,
        LockOwner(owner),
        calls::range(0, u64::MAX, kind),
        false,
    )
}

fn rename(dir: Ino, from: &str, to: &str) -> Call {
    Call::Rename {
        dir,
        name: from.into(),
        to_dir: dir,
        to_name: to.into(),
        mode: RenameMode::Replace,
        victim: None,
    }
}
