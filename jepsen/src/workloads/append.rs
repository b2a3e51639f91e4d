//! Records appended to one file by everybody (O_APPEND): none is lost, none is overwritten, none comes twice.

use polyfs_schema::vfs::{Call, OpenFlags, Reply};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{Client, Open, UPDATE};

/// See the module.
pub(super) const APPEND: Workload = Workload {
    name: "append",
    about: "records appended to one file by all clients, and its end read",
    prepare: |client| {
        if let Some(Ok(file)) = client.create(client.root, NAME) {
            client.close(file);
        }
    },
    work: |_| Box::new(Append),
    order: Order::ByFile,
    finish: read_back,
};

const NAME: &str = "journal";
/// What is read at one moment.
const PAGE: u64 = 4096;

struct Append;

/// The page that the file ends in.
fn read_end(client: &mut Client, file: Open) -> bool {
    match client.call(Call::GetAttr { ino: file.ino }) {
        Some(Ok(Reply::Attr(attr))) => {
            let size = u32::try_from(PAGE).expect("a page is small");
            client.read(file, attr.size / PAGE * PAGE, size).is_some()
        }
        _ => false,
    }
}

impl Work for Append {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let appending = OpenFlags {
            append: true,
            ..UPDATE
        };
        let Some(file) = client.file(NAME, appending) else {
            return;
        };
        let went_well = match random.random_range(0..8) {
            0..5 => {
                let record = client.unique().to_le_bytes().repeat(3);
                client.write(file, None, record)
            }
            5 => client.sync(file),
            _ => read_end(client, file),
        };
        if !went_well {
            client.leave(NAME);
        }
    }
}
