//! Files made with O_EXCL and removed: of those who try at once one succeeds, as every lock file relies on.

use polyfs_schema::vfs::Call;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::Client;

/// See the module.
pub(super) const EXCLUSIVE: Workload = Workload {
    name: "exclusive",
    about: "the same few names created with O_EXCL, removed and looked up by all clients",
    prepare: |_| (),
    work: |_| Box::new(Exclusive),
    order: Order::Whole,
    finish: read_back,
};

const NAMES: u32 = 4;

struct Exclusive;

impl Work for Exclusive {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let (dir, name) = (
            client.root,
            format!("lock-{}", random.random_range(0..NAMES)),
        );
        match random.random_range(0..5) {
            0 | 1 => {
                if let Some(Ok(file)) = client.create(dir, &name) {
                    client.close(file);
                }
            }
            2 | 3 => drop(client.call(Call::Unlink {
                dir,
                name: name.into(),
            })),
            _ => drop(client.find(dir, &name)),
        }
    }
}
