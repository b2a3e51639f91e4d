//! Eight bytes at the beginning of a file, written with O_SYNC and read: the classic register, one that all fight for and
//! seven that fewer use.

use polyfs_schema::vfs::OpenFlags;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{Client, UPDATE};

/// See the module.
pub(super) const REGISTERS: Workload = Workload {
    name: "registers",
    about: "reads and O_SYNC writes of eight bytes, in one file that all use and in seven others",
    prepare,
    work: |_| Box::new(Registers),
    order: Order::ByFile,
    finish: read_back,
};

const FILES: u32 = 8;
const BYTES: u32 = 8;

struct Registers;

fn name(number: u32) -> String {
    format!("register-{number}")
}

fn prepare(client: &mut Client) {
    for number in 0..FILES {
        if let Some(Ok(file)) = client.create(client.root, &name(number)) {
            client.write(file, Some(0), vec![0; BYTES as usize]);
            client.close(file);
        }
    }
}

impl Work for Registers {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let number = if random.random() {
            0
        } else {
            random.random_range(1..FILES)
        };
        let name = name(number);
        let synced = OpenFlags {
            sync: true,
            ..UPDATE
        };
        let Some(file) = client.file(&name, synced) else {
            return;
        };
        let went_well = if random.random() {
            client.read(file, 0, BYTES).is_some()
        } else {
            let value = client.unique();
            client.write(file, Some(0), value.to_le_bytes().to_vec())
        };
        if !went_well {
            client.leave(&name);
        }
    }
}
