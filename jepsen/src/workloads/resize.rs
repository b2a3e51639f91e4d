//! A file cut and extended while it is written and read: bytes that were cut off never come back.

use polyfs_schema::vfs::Call;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{Client, UPDATE};

/// See the module.
pub(super) const RESIZE: Workload = Workload {
    name: "resize",
    about: "two files cut, extended, written and read",
    prepare: |client| {
        for name in NAMES {
            if let Some(Ok(file)) = client.create(client.root, name) {
                client.close(file);
            }
        }
    },
    work: |_| Box::new(Resize),
    order: Order::ByFile,
    finish: read_back,
};

/// One stays small enough to be kept with its inode, one has chunks.
const NAMES: [&str; 2] = ["small", "large"];
const SIZES: [u64; 2] = [2_000, 300_000];
const PAGE: u64 = 4096;

struct Resize;

impl Work for Resize {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let which = random.random_range(0..NAMES.len());
        let (name, size) = (NAMES[which], SIZES[which]);
        let Some(file) = client.file(name, UPDATE) else {
            return;
        };
        let offset = random.random_range(0..size);
        let went_well = match random.random_range(0..10) {
            0..3 => client.resize(file, offset),
            3..6 => {
                let bytes = client.unique().to_le_bytes().repeat(4);
                client.write(file, Some(offset), bytes)
            }
            6 => matches!(client.call(Call::GetAttr { ino: file.ino }), Some(Ok(_))),
            _ => {
                // What lies in one page is read at one moment.
                let rest = u32::try_from(PAGE - offset % PAGE).expect("below a page");
                client.read(file, offset, rest).is_some()
            }
        };
        if !went_well {
            client.leave(name);
        }
    }
}
