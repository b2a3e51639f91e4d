//! Names added to a directory, and the directory listed: a listing shows every name that was there before it began.

use polyfs_model::deferred::with_uncertain_tails;
use polyfs_schema::attr::FileKind;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload};
use crate::client::{self, Client};
use crate::log::Noted;
use crate::verdict::listing;

/// See the module.
pub(super) const SET: Workload = Workload {
    name: "set",
    about: "names added to one directory and removed from it, and the directory listed",
    prepare: |client| {
        let (dir, name, new) = (client.root, DIR.into(), client::new(FileKind::Directory));
        client.call(Call::Make { dir, name, new });
    },
    work: |_| Box::new(Set::default()),
    order: Order::Whole,
    finish,
};

const DIR: &str = "set";
/// How much is left of what was added.
const KEPT: usize = 30;

/// The last listing is judged with the others.
fn finish(client: &mut Client, _: &Noted) -> Vec<String> {
    client.read_back(client.root);
    listing::wrong(&with_uncertain_tails(&client.noted().history))
}

#[derive(Default)]
struct Set {
    dir: Option<Ino>,
    added: Vec<String>,
}

impl Work for Set {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let Some(ino) = self.dir else {
            self.dir = client.find(client.root, DIR);
            return;
        };
        if random.random_ratio(1, 4) {
            client.list(ino);
            return;
        }
        if self.added.len() >= KEPT {
            let name = self.added.remove(random.random_range(0..KEPT));
            client.call(Call::Unlink {
                dir: ino,
                name: name.into(),
            });
            return;
        }
        let name = format!("member-{}", client.unique());
        let new = client::new(FileKind::Regular);
        client.call(Call::Make {
            dir: ino,
            name: name.clone().into(),
            new,
        });
        self.added.push(name);
    }
}
