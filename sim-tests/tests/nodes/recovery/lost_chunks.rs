//! What programs and fsck see of a chunk that a recovery lost.

use bytes::Bytes;
use polyfs_model::calls;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Reply};

use super::*;
use crate::nodes::support::handmade::FLAGS;
use crate::nodes::support::mount::Mount;

const SIZE: u32 = 39_000;

/// One node that has lost its data regions, and with them the content of `f`.
async fn recovered(newest: Level) -> Cluster {
    let cluster = Cluster::bootstrap_with_levels(1, Levels::BUILD.up_to(newest)).await;
    let mount = cluster.mount(1).await;
    mount.write(mount.root, "f", &[7; SIZE as usize]).await;
    lose_data_regions(cluster).await
}

async fn lose_data_regions(mut cluster: Cluster) -> Cluster {
    kill_all(&mut cluster).await;
    let dirs = dirs(&cluster, &[1]);
    let image = Image::open(&*dirs[0], &store_config()).expect("it opens");
    let mut inventory = image.inventory().expect("it is sound");
    drop(image);
    inventory
        .replicas
        .retain(|(it, _)| it.region.as_ref().is_none_or(|it| it.space == Space::Meta));
    let (plan, loss) = plan_of(&[inventory]).expect("regions are lost");
    assert_eq!(loss.repairs.incomplete, [b"/f"]);
    apply(&dirs, &plan).expect("it is applied");
    drop(dirs);
    restart(&mut cluster, &[1]).await;
    cluster
}

pub(super) struct File {
    mount: Mount,
    ino: Ino,
    handle: Handle,
}

impl File {
    async fn open(cluster: &Cluster) -> Self {
        Self::open_in(cluster.mount(1).await).await
    }

    async fn preallocated(cluster: &Cluster) -> Self {
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "f", b"x").await;
        let file = Self::open_in(mount).await;
        file.truncate(0).await;
        file.allocate(AllocateMode::Extend).await;
        file
    }

    pub(super) async fn open_in(mount: Mount) -> Self {
        let (dir, name) = (mount.root, "f".into());
        let Ok(Reply::Attr(attr)) = mount.call(Call::Lookup { dir, name }).await else {
            panic!("the file is gone");
        };
        let (ino, truncate) = (attr.ino, false);
        let flags = OpenFlags { truncate, ..FLAGS };
        let Ok(Reply::Opened(handle)) = mount.call(Call::Open { ino, flags }).await else {
            panic!("the file does not open");
        };
        Self { mount, ino, handle }
    }

    async fn read(&self, offset: u32, size: u32) -> Result<Reply, FsError> {
        let (ino, handle, offset) = (self.ino, self.handle, offset.into());
        self.mount
            .call(calls::read((ino, handle), offset, size))
            .await
    }

    pub(super) async fn write(&self, offset: u32, data: &[u8]) -> Result<Reply, FsError> {
        let write = calls::write(
            (self.ino, self.handle),
            Some(offset.into()),
            Bytes::copy_from_slice(data),
        );
        self.mount.call(write).await?;
        let sync = calls::fsync(self.ino, Some(self.handle));
        self.mount.call(sync).await
    }

    async fn allocate(&self, mode: AllocateMode) {
        let call = calls::allocate((self.ino, self.handle), 0, SIZE.into(), mode);
        self.mount.call(call).await.expect("fallocate succeeds");
    }

    pub(super) async fn truncate(&self, size: u32) {
        let call = Call::SetAttr {
            ino: self.ino,
            set: SetAttr::default(),
            size: Some(size.into()),
            handle: Some(self.handle),
        };
        self.mount.call(call).await.expect("it is truncated");
    }
}

async fn findings(cluster: &Cluster) -> Vec<&'static str> {
    let access = Access::inside(cluster.nodes[&1].clone());
    let report = fsck::run(access, &|_| {}).await.expect("it serves");
    report.findings.iter().map(|it| it.kind()).collect()
}

#[test]
fn lost_bytes_fail_until_each_is_overwritten_or_truncated() {
    once(async || {
        let mut cluster = recovered(Level::BASE).await;
        let file = File::open(&cluster).await;
        file.write(SIZE, b"x").await.unwrap();
        assert_eq!(file.read(SIZE, 1).await, Ok(Reply::Data("x".into())));
        assert_eq!(file.read(0, SIZE).await, Err(FsError::Io));
        file.truncate(100).await;
        file.truncate(5000).await;
        assert_eq!(file.read(100, 2).await, Ok(Reply::Data("\0\0".into())));
        file.write(0, &[1; 99]).await.unwrap();
        kill_all(&mut cluster).await;
        assert_eq!(
            salvage(&dirs(&cluster, &[1])).missing,
            ["default/f: bytes 99..100: an earlier recovery lost them"]
        );
        restart(&mut cluster, &[1]).await;
        let file = File::open(&cluster).await;
        assert_eq!(file.read(99, 1).await, Err(FsError::Io));
        assert_eq!(findings(&cluster).await, ["chunk-missing"]);
        file.write(99, &[1]).await.unwrap();
        assert_eq!(file.read(99, 2).await, Ok(Reply::Data("\x01\0".into())));
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn an_append_that_the_data_survivor_missed_fails_and_the_rest_stays_readable() {
    once(async || {
        let mut cluster = grown(1, 3).await;
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "f", &[7; SIZE as usize]).await;
        let padded = [vec![7; 35_000], vec![0; 5000]].concat();
        mount.write(mount.root, "complete", &padded).await;
        pause(2).await;
        cluster.kill(3).await;
        pause(10).await;
        let file = File::open(&cluster).await;
        file.write(SIZE, &[8; SIZE as usize]).await.unwrap();
        pause(2).await;
        kill_all(&mut cluster).await;
        // Node 1 contributes the current metadata, and node 3 the stale data.
        let survivors = dirs(&cluster, &[1, 3]);
        let open = |dir: &Arc<SimDir>| Image::open(&**dir, &store_config()).unwrap().inventory();
        let mut inventories: Vec<_> = survivors.iter().map(|it| open(it).unwrap()).collect();
        inventories[0]
            .replicas
            .retain(|(it, _)| it.region.as_ref().is_none_or(|it| it.space == Space::Meta));
        let proposal = propose(&inventories, &HeldShards::new(), None).unwrap();
        assert_eq!(proposal.loss.repairs.incomplete, [b"/f"]);
        assert!(proposal.outdated.contains(&b"/f".to_vec()));
        apply(&survivors, &proposal.plan).unwrap();
        drop(survivors);
        restart(&mut cluster, &[1, 3]).await;

        let file = File::open(&cluster).await;
        let held = Ok(Reply::Data(vec![7; SIZE as usize].into()));
        assert_eq!(file.mount.read(file.mount.root, "complete").await, padded);
        file.write(2 * SIZE, b"x").await.unwrap();
        assert_eq!(file.read(0, SIZE).await, held);
        for offset in [SIZE, 2 * SIZE - 1] {
            assert_eq!(file.read(offset, 1).await, Err(FsError::Io));
        }
        assert_eq!(findings(&cluster).await, ["chunk-missing"]);
        file.truncate(SIZE).await;
        assert_eq!(findings(&cluster).await, [""; 0]);
        assert_eq!(file.read(0, 2 * SIZE).await, held);
        file.write(SIZE + 1, b"y").await.unwrap();
        assert_eq!(file.read(SIZE, 9).await, Ok(Reply::Data("\0y".into())));
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn a_preallocated_chunk_of_a_lost_region_fails_until_it_is_zeroed() {
    once(async || {
        let cluster = Cluster::bootstrap(1).await;
        File::preallocated(&cluster).await;
        let cluster = lose_data_regions(cluster).await;
        let file = File::open(&cluster).await;
        assert_eq!(file.read(0, 1).await, Err(FsError::Io));
        assert_eq!(findings(&cluster).await, ["chunk-missing"]);
        file.allocate(AllocateMode::Zero).await;
        assert_eq!(file.read(0, 1).await, Ok(Reply::Data("\0".into())));
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn a_punched_preallocated_chunk_survives_a_recovery() {
    once(async || {
        let mut cluster = grown(1, 3).await;
        let file = File::preallocated(&cluster).await;
        file.allocate(AllocateMode::Punch).await;
        pause(2).await;
        kill_all(&mut cluster).await;
        let survivor = dirs(&cluster, &[1]);
        let inventory = Image::open(&*survivor[0], &store_config())
            .unwrap()
            .inventory();
        let (plan, loss) = plan_of(&[inventory.unwrap()]).unwrap();
        assert!(loss.repairs.incomplete.is_empty());
        apply(&survivor, &plan).unwrap();
        drop(survivor);
        restart(&mut cluster, &[1]).await;
        let file = File::open(&cluster).await;
        assert_eq!(file.read(0, 1).await, Ok(Reply::Data("\0".into())));
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn an_overwrite_in_place_repairs_a_file() {
    once(async || {
        let cluster = recovered(Level::BASE).await;
        let (file, content) = (File::open(&cluster).await, vec![1; SIZE as usize]);
        file.write(0, &content).await.unwrap();
        assert_eq!(file.read(0, SIZE).await, Ok(Reply::Data(content.into())));
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}
