//! `polyfs salvage` and `polyfs recover` on the disks of stopped nodes.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use polyfs_recovery::{HeldShards, Loss, PlanError, Survivors};
use polyfs_region::offline::InodeRecord;
use polyfs_runtime_sim::SimDir;
use polyfs_schema::attr::FileKind;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::place::Ino;
use polyfs_server::offline::salvage::{Salvage, Sink};
use polyfs_server::offline::{Image, held_shards, rebuild, resealed_layouts};
use polyfs_sim_tests::cluster::testbed::Testbed;

/// The byte ranges of each file that salvage can copy.
#[derive(Default)]
pub(super) struct Salvaged {
    pub(super) files: BTreeMap<Ino, Vec<Range<usize>>>,
    /// The paths that `recover` tells the operator to salvage first. It refuses to run without consent to their loss.
    pub(super) given_up: Vec<Vec<u8>>,
    /// The paths that it lists under "may hold older bytes".
    pub(super) outdated: Vec<Vec<u8>>,
    current: Option<Ino>,
}

impl Sink for Salvaged {
    fn enter(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn create(&mut self, _: &[u8], inode: &InodeRecord) -> io::Result<()> {
        let attr = &inode.attr;
        self.current = (attr.kind == FileKind::Regular && attr.nlink > 0).then_some(attr.ino);
        self.files.extend(self.current.map(|ino| (ino, Vec::new())));
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).expect("files are small");
        let Some(ranges) = self.current.and_then(|ino| self.files.get_mut(&ino)) else {
            return Ok(());
        };
        for (start, page) in (offset..).step_by(PAGE_BYTES).zip(bytes.chunks(PAGE_BYTES)) {
            // Zeros at the end of a page may stand for an append that the survivor missed.
            let end = start + page.iter().rposition(|it| *it != 0).map_or(0, |at| at + 1);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        Ok(())
    }

    fn link(&mut self, _: &[u8], _: Ino) -> io::Result<()> {
        Ok(())
    }

    fn finish(&mut self, _: &[u8], _: &InodeRecord) -> io::Result<()> {
        Ok(())
    }

    fn missing(&mut self, path: &[u8], what: &str) {
        tracing::info!("salvage misses {}: {what}", path.escape_ascii());
    }
}

/// Salvages the survivors, recovers each as on its own machine, and cuts their power.
pub(super) fn recover(bed: &Testbed, survivors: &[usize]) -> Result<(Salvaged, Loss), PlanError> {
    let machines = || survivors.iter().map(|it| &bed.machines()[*it]);
    let dirs: Vec<_> = machines().map(|it| Arc::new(it.attach().dir())).collect();
    let result = recover_dirs(bed, &dirs);
    machines().for_each(|it| it.crash());
    result
}

fn recover_dirs(bed: &Testbed, dirs: &[Arc<SimDir>]) -> Result<(Salvaged, Loss), PlanError> {
    let config = bed.store_config();
    let open = |dir: &Arc<SimDir>| Image::open(&**dir, &config).expect("a survivor's disk opens");
    let images: Vec<_> = dirs.iter().map(open).collect();
    let (mut inventories, mut shards) = (Vec::new(), HeldShards::new());
    for image in &images {
        let inventory = image.inventory().expect("the disk is intact");
        let held = held_shards(image).expect("the disk is intact");
        let replicas = inventory.replicas.iter().map(|(it, _)| (it.group, it.last));
        let (node, replicas) = (inventory.node, Vec::from_iter(replicas));
        tracing::info!("{node} has {} shards, and {replicas:?}", held.len());
        shards.insert(node, held);
        inventories.push(inventory);
    }
    let resealed = resealed_layouts(&images).expect("the disk is intact");
    let mut survivors = Survivors::of(&inventories, &shards)?;
    let proposal = rebuild::propose_spilling(&mut survivors, Some(&resealed), &|_| ())?;
    let (plan, loss) = (proposal.plan, proposal.loss);
    let mut salvaged = Salvaged {
        given_up: proposal.salvageable,
        outdated: proposal.outdated,
        ..Salvaged::default()
    };
    let salvage = Salvage::new(&images, false).expect("the survivors are of one cluster");
    salvage.run(&mut salvaged).expect("the sink never fails");
    drop(images);
    for dir in dirs {
        rebuild::apply(std::slice::from_ref(dir), &plan, &config, &|_, _| ())
            .expect("recover succeeds");
    }
    Ok((salvaged, loss))
}
