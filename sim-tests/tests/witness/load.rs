//! Writers that overwrite and sync pages, and the check that every acknowledged page survives.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_client::ClientConfig;
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;

use crate::nodes::support::mount::Mount;

/// One writer for each. They are large enough to be in the data regions, and lie in several.
const FILES: usize = 6;
const PAGES: usize = 32;
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Default)]
struct File {
    /// The last acknowledged write to each page. Write `n` goes to page `n % PAGES`.
    synced: [u64; PAGES],
    begun: u64,
    acknowledged: u64,
}

/// The state that the writers share with the test. Clones are the same.
#[derive(Clone, Default)]
pub(super) struct Load {
    files: Arc<Mutex<[File; FILES]>>,
    /// The writers' pause; `None` ends them.
    pause: Arc<Mutex<Option<Duration>>>,
    running: Arc<Mutex<usize>>,
}

fn page(write: u64) -> Vec<u8> {
    (!write).to_be_bytes().repeat(PAGE_BYTES / 8)
}

async fn mount(access: Access<SimRuntime>) -> Mount {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: 64 << 20,
    };
    let (client, root) = polyfs_driver::open_through(access, config)
        .await
        .expect("it mounts");
    client.set_timeout(None);
    Mount { client, root }
}

impl Load {
    /// Creates the files, and starts the writers.
    pub(super) async fn start(self, access: Access<SimRuntime>) {
        let (runtime, mount) = (access.runtime().clone(), Arc::new(mount(access).await));
        for file in 0..FILES {
            let content = page(0).repeat(PAGES);
            mount.write(mount.root, &file.to_string(), &content).await;
            *self.running.lock() += 1;
            runtime.spawn(
                self.clone()
                    .write(runtime.clone(), Arc::clone(&mount), file),
            );
        }
    }

    async fn write(self, runtime: SimRuntime, mount: Arc<Mount>, file: usize) {
        let pause = || *self.pause.lock();
        for (write, at) in (1..).zip((0..PAGES).cycle().skip(1)) {
            self.files.lock()[file].begun = write;
            let (name, content) = (file.to_string(), page(write));
            if mount
                .try_overwrite(&name, at * PAGE_BYTES, &content)
                .await
                .is_ok()
            {
                let known = &mut self.files.lock()[file];
                known.synced[at] = write;
                known.acknowledged += 1;
            }
            let Some(pause) = pause() else { break };
            runtime.sleep(pause).await;
        }
        *self.running.lock() -= 1;
    }

    pub(super) fn set_pause(&self, pause: Option<Duration>) {
        *self.pause.lock() = pause;
    }

    pub(super) fn is_running(&self) -> bool {
        *self.running.lock() > 0
    }

    /// The acknowledged writes of each writer.
    pub(super) fn progress(&self) -> [u64; FILES] {
        self.files.lock().each_ref().map(|it| it.acknowledged)
    }

    /// Reads all files through a new mount.
    pub(super) async fn verify(self, access: Access<SimRuntime>) {
        let (mount, files) = (mount(access).await, self.files.lock().clone());
        for (file, known) in files.iter().enumerate() {
            let content = mount.read_only(mount.root, &file.to_string()).await;
            assert_eq!(content.len(), PAGES * PAGE_BYTES);
            for (at, found) in content.chunks(PAGE_BYTES).enumerate() {
                let write = !u64::from_be_bytes(*found.first_chunk().expect("a page"));
                assert!(
                    (known.synced[at]..=known.begun).contains(&write) && found == page(write),
                    "an acknowledged write is lost: page {at} of file {file} has {write}, not {}",
                    known.synced[at]
                );
            }
        }
    }
}
