//! Everything at once: the same random calls that simulated mounts make.

use bytes::Bytes;
use polyfs_model::generate;
use polyfs_schema::attr::NewInode;
use polyfs_schema::vfs::{Call, LockOwner, OpenFlags, Reply};
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, read_back};
use crate::client::{self, Client};

/// See the module.
pub(crate) const MIX: Workload = Workload {
    name: "mix",
    about: "random calls of every kind on a few names",
    prepare: |_| (),
    work: |client| Box::new(Mix(generate::Workload::new(client.root, SIZE_MAX))),
    order: Order::Shifting,
    finish: read_back,
};

const SIZE_MAX: u64 = 48_000;
const PAGE: u64 = 4096;

/// What a client knows.
struct Mix(generate::Workload);

/// The call as a program can make it, whose kernel tells no more than system calls do; `None` when it can't.
fn as_program(call: Call) -> Option<Call> {
    Some(match call {
        Call::Create {
            dir,
            name,
            new,
            flags,
        } => {
            let new = client::new(new.kind);
            // A file that is made is empty.
            let flags = OpenFlags {
                exclusive: true,
                truncate: false,
                ..flags
            };
            Call::Create {
                dir,
                name,
                new,
                flags,
            }
        }
        Call::Make { dir, name, new } => {
            let is_link = !new.target.is_empty();
            // symlink(2) takes no zeros.
            let target = Bytes::from_static(if is_link { b"somewhere" } else { b"" });
            let new = NewInode {
                target,
                ..client::new(new.kind)
            };
            Call::Make { dir, name, new }
        }
        // What lies in one page is read at one moment.
        Call::Read {
            ino,
            handle,
            offset,
            size,
        } => {
            let rest = u32::try_from(PAGE - offset % PAGE).expect("below a page");
            Call::Read {
                ino,
                handle,
                offset,
                size: size.min(rest),
            }
        }
        // ... and what begins inside a page and goes on in the next may be written at two.
        Call::Write {
            ino,
            handle,
            offset: Some(offset),
            mut data,
            mapped,
        } => {
            let rest = usize::try_from(PAGE - offset % PAGE).expect("below a page");
            data.truncate(rest);
            Call::Write {
                ino,
                handle,
                offset: Some(offset),
                data,
                mapped,
            }
        }
        // The last close(2) frees the locks of an open file.
        Call::Release { ino, handle, .. } => {
            let owner = Some(LockOwner(handle.0));
            Call::Release { ino, handle, owner }
        }
        // A descriptor can't lock what it may not read and write.
        Call::Open { ino, flags } => {
            let flags = OpenFlags {
                read: true,
                write: true,
                ..flags
            };
            Call::Open { ino, flags }
        }
        // Listings are judged by the workload `set`.
        Call::ReadDir { .. }
        | Call::GetXattr { .. }
        | Call::SetXattr { .. }
        | Call::ListXattr { .. }
        | Call::RemoveXattr { .. } => return None,
        other => other,
    })
}

impl Work for Mix {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let Some(call) = as_program(self.0.next(random)) else {
            return;
        };
        let Some(outcome) = client.call(call.clone()) else {
            return;
        };
        // What a name stands for is asked by a call of its own.
        if let (Call::Make { dir, name, .. }, Ok(Reply::Done)) = (&call, &outcome) {
            let found = Call::Lookup {
                dir: *dir,
                name: name.clone(),
            };
            if let Some(outcome) = client.call(found.clone()) {
                self.0.learn(&found, &outcome);
            }
        }
        self.0.learn(&call, &outcome);
    }
}
