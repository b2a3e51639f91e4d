//! A file replaced by rename(2) while others read it, as editors and configuration tools do: a reader sees one version, all
//! of it, and never none.

use polyfs_schema::vfs::{Call, OpenFlags, RenameMode};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{Client, UPDATE};

/// See the module.
pub(super) const REPLACE: Workload = Workload {
    name: "replace",
    about: "a file replaced by rename while others open and read it",
    prepare: |client| {
        publish(client);
    },
    work: |_| Box::new(Replace),
    order: Order::Whole,
    finish: read_back,
};

const NAME: &str = "current";
/// So many times the same number.
const NUMBERS: usize = 32;

struct Replace;

/// Writes a new version beside the old one, and puts it in its place.
fn publish(client: &mut Client) {
    let (dir, version) = (client.root, client.unique());
    let name = format!("next-{version}");
    let Some(Ok(file)) = client.create(dir, &name) else {
        return;
    };
    let written =
        client.write(file, Some(0), version.to_le_bytes().repeat(NUMBERS)) && client.sync(file);
    client.close(file);
    if written {
        let (name, to_name, mode) = (name.into(), NAME.into(), RenameMode::Replace);
        client.call(Call::Rename {
            dir,
            name,
            to_dir: dir,
            to_name,
            mode,
            victim: None,
        });
    }
}

impl Work for Replace {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        if random.random_ratio(1, 4) {
            return publish(client);
        }
        let Some(ino) = client.find(client.root, NAME) else {
            return;
        };
        let reading = OpenFlags {
            write: false,
            ..UPDATE
        };
        if let Some(file) = client.open(ino, reading) {
            client.read(file, 0, 4096);
            client.close(file);
        }
    }
}
