//! Tokens moved between directories by rename(2): each is in one place at any time, and none is ever lost or doubled.

use polyfs_schema::attr::FileKind;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, RenameMode};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{self, Client};

/// See the module.
pub(super) const BANK: Workload = Workload {
    name: "bank",
    about: "tokens moved between directories by rename, and looked for everywhere",
    prepare,
    work: |_| Box::new(Bank::default()),
    order: Order::Whole,
    finish: read_back,
};

const TOKENS: u32 = 6;
const ACCOUNTS: usize = 3;

#[derive(Default)]
struct Bank {
    accounts: Vec<Ino>,
}

fn account(number: usize) -> String {
    format!("account-{number}")
}

fn token(random: &mut ChaCha8Rng) -> String {
    format!("token-{}", random.random_range(0..TOKENS))
}

fn prepare(client: &mut Client) {
    let dir = client.root;
    for number in 0..ACCOUNTS {
        let (name, new) = (account(number).into(), client::new(FileKind::Directory));
        client.call(Call::Make { dir, name, new });
    }
    let Some(dir) = client.find(dir, &account(0)) else {
        return;
    };
    for number in 0..TOKENS {
        let (name, new) = (
            format!("token-{number}").into(),
            client::new(FileKind::Regular),
        );
        client.call(Call::Make { dir, name, new });
    }
}

impl Work for Bank {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        if self.accounts.len() < ACCOUNTS {
            let found = client.find(client.root, &account(self.accounts.len()));
            return self.accounts.extend(found);
        }
        let mut any = || self.accounts[random.random_range(0..ACCOUNTS)];
        let (dir, to_dir) = (any(), any());
        let name = token(random);
        if random.random() {
            let (name, to_name, mode) = (name.clone().into(), name.into(), RenameMode::Replace);
            client.call(Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                victim: None,
            });
        } else {
            client.find(dir, &name);
        }
    }
}
