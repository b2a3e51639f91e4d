//! Salvage, recovery and fsck after a quorum is lost.

mod lost_chunks;
mod pools;
mod sealed;
mod snapshots;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::fsck;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Entry;
use polyfs_net::runtime::Lane;
use polyfs_recovery::{
    HeldShards, Inventory, Loss, Plan, PlanError, Proposal, ResealedLayouts, Survivors,
};
use polyfs_region::offline::InodeRecord;
use polyfs_runtime_sim::SimDir;
use polyfs_schema::place::Ino;
use polyfs_server::offline::salvage::{Salvage, Sink};
use polyfs_server::offline::{Image, OfflineError, held_shards, rebuild, resealed_layouts};
use polyfs_store::disk::Dir;

use crate::nodes::support::cluster::{Cluster, name, store_config};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::{data_dir, each, once, restarted, seeds, time};

fn propose(
    survivors: &[Inventory],
    shards: &HeldShards,
    resealed: Option<&ResealedLayouts>,
) -> Result<Proposal, PlanError> {
    rebuild::propose_spilling(&mut Survivors::of(survivors, shards)?, resealed, &|_| ())
}

fn plan_of(survivors: &[Inventory]) -> Result<(Plan, Loss), PlanError> {
    propose(survivors, &HeldShards::new(), None).map(|it| (it.plan, it.loss))
}

fn apply<D: Dir>(dirs: &[Arc<D>], plan: &Plan) -> Result<(), OfflineError> {
    rebuild::apply(dirs, plan, &store_config(), &|_, _| ())
}

type Files = BTreeMap<String, Vec<u8>>;

/// A salvaged volume in memory, by path below its root.
#[derive(Default)]
struct Copied {
    path: Vec<String>,
    content: Vec<u8>,
    files: Files,
    missing: Vec<String>,
}

impl Sink for Copied {
    fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        self.path.push(name.escape_ascii().to_string());
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        self.path.pop();
        Ok(())
    }

    fn create(&mut self, _: &[u8], inode: &InodeRecord) -> io::Result<()> {
        self.content = vec![0; inode.attr.size.try_into().expect("it is small")];
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).expect("it is small");
        self.content[offset..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn link(&mut self, _: &[u8], _: Ino) -> io::Result<()> {
        panic!("these tests make no hard links")
    }

    fn finish(&mut self, name: &[u8], _: &InodeRecord) -> io::Result<()> {
        if !self.content.is_empty() {
            let path = format!("{}/{}", self.path[1..].join("/"), name.escape_ascii());
            self.files.insert(path, std::mem::take(&mut self.content));
        }
        Ok(())
    }

    fn missing(&mut self, path: &[u8], what: &str) {
        self.missing
            .push(format!("{}: {what}", path.escape_ascii()));
    }
}

fn dirs(cluster: &Cluster, nodes: &[u64]) -> Vec<Arc<SimDir>> {
    nodes
        .iter()
        .map(|node| data_dir(&cluster.dirs[node]))
        .collect()
}

fn salvage(dirs: &[Arc<SimDir>]) -> Copied {
    let open = |dir: &Arc<SimDir>| Image::open(&**dir, &store_config()).expect("it opens");
    let (images, mut copied) = (dirs.iter().map(open).collect::<Vec<_>>(), Copied::default());
    Salvage::new(&images, false)
        .expect("one cluster")
        .run(&mut copied)
        .expect("it is copied");
    copied
}

/// The files that salvage copies from a stopped node.
pub(super) fn salvaged_files(cluster: &Cluster, node: u64) -> Files {
    salvage(&dirs(cluster, &[node])).files
}

fn plan(dirs: &[Arc<SimDir>]) -> Result<(Plan, Loss), PlanError> {
    let (mut survivors, mut shards, mut images) = (Vec::new(), HeldShards::new(), Vec::new());
    for dir in dirs {
        let image = Image::open(&**dir, &store_config()).expect("it opens");
        let inventory = image.inventory().expect("it is sound");
        shards.insert(inventory.node, held_shards(&image).expect("it is sound"));
        survivors.push(inventory);
        images.push(image);
    }
    let resealed = resealed_layouts(&images).expect("it is sound");
    let mut spilled = Survivors::new(&polyfs_recovery::Scratch::in_memory());
    for image in &images {
        rebuild::add_survivor(&mut spilled, image, &|_, _| ()).expect("it is sound");
    }
    let proposal = rebuild::propose_spilling(&mut spilled, Some(&resealed), &|_| ());
    assert_eq!(proposal, propose(&survivors, &shards, Some(&resealed)));
    proposal.map(|it| (it.plan, it.loss))
}

async fn pause(seconds: u64) {
    time::sleep(Duration::from_secs(seconds)).await;
}

async fn set(cluster: &Cluster, name: &str, value: &str) {
    let (name, value) = (name.into(), value.into());
    cluster.propose(Entry::Set { name, value }).await;
}

async fn grown(seed: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    pause(20).await;
    cluster
}

/// Writes a directory for each number, with two inline files, one whose payload is in the log, and one in an extent.
async fn fill(cluster: &Cluster, node: u64, numbers: std::ops::Range<u8>) -> Files {
    let (mount, mut files) = (cluster.mount(node).await, Files::new());
    for number in numbers {
        let dir = mount.make_dir(&format!("d{number}")).await;
        for size in [100, 9000, 39_000, 70_000] {
            mount
                .write(dir, &format!("f{size}"), &vec![number; size])
                .await;
            files.insert(format!("d{number}/f{size}"), vec![number; size]);
        }
    }
    pause(1).await;
    files
}

async fn kill_all(cluster: &mut Cluster) {
    while let Some(node) = cluster.nodes.keys().next().copied() {
        cluster.kill(node).await;
    }
}

async fn restart(cluster: &mut Cluster, survivors: &[u64]) {
    for node in survivors {
        cluster.start(*node).await;
    }
    cluster
        .until("it serves", |status| {
            status.health != Verdict::Unavailable && status.nodes.len() == survivors.len()
        })
        .await;
}

/// Recovers each survivor separately, as on its own machine, and starts them.
pub(super) async fn recover(cluster: &mut Cluster, survivors: &[u64]) -> (Plan, Loss) {
    let (plan, loss) = plan(&dirs(cluster, survivors)).expect("a quorum is lost");
    for dir in dirs(cluster, survivors) {
        apply(&[dir], &plan).expect("it is applied");
    }
    restart(cluster, survivors).await;
    (plan, loss)
}

/// The cluster takes writes, its replicas converge, fsck finds nothing, and it holds exactly `files` and the new ones.
async fn verify(cluster: &mut Cluster, survivors: &[u64], mut files: Files) {
    files.extend(fill(cluster, survivors[0], 100..102).await);
    pause(20).await;
    for group in cluster.groups() {
        assert_eq!(
            cluster.assert_same(group).await,
            survivors.len().min(3),
            "{group}"
        );
    }
    let access = Access::inside(cluster.nodes[&survivors[0]].clone());
    assert_eq!(
        fsck::run(access, &|_| {})
            .await
            .expect("it serves")
            .findings,
        []
    );
    assert!(cluster.nodes.values().all(|node| node.lost().is_empty()));
    kill_all(cluster).await;
    assert!(salvage(&dirs(cluster, survivors)).files == files);
}

#[test]
fn one_of_three_serves_again_and_the_old_quorum_is_fenced() {
    each(seeds(1..2), async |seed| {
        let mut cluster = grown(seed, 3).await;
        cluster.fabric.stall_lane(&name(3), Lane::Checkpoint);
        let files = fill(&cluster, 1, 1..5).await;
        kill_all(&mut cluster).await;
        assert!(
            salvage(&dirs(&cluster, &[3])).files == files,
            "the log was not replayed"
        );
        assert_eq!(plan(&dirs(&cluster, &[2, 3])), Err(PlanError::NothingLost));
        cluster.fabric = Default::default();
        let (plan, loss) = recover(&mut cluster, &[3]).await;
        assert_eq!((loss.nodes.len(), loss.groups.len()), (2, 5));
        cluster.start(1).await;
        cluster.start(2).await;
        pause(10).await;
        let fenced = |node| cluster.nodes[node].links().successor() == Some(plan.cluster);
        assert!([1, 2].iter().any(fenced), "the old quorum is not fenced");
        cluster.kill(1).await;
        cluster.kill(2).await;
        verify(&mut cluster, &[3], files).await;
    });
}

#[test]
fn a_learner_is_recovered_whenever_the_power_fails() {
    once(async || {
        let mut cluster = grown(2, 2).await;
        let files = fill(&cluster, 1, 1..3).await;
        kill_all(&mut cluster).await;
        let original = cluster.dirs[&2].clone();
        let (first, _) = plan(&dirs(&cluster, &[2])).unwrap();
        for cut in 0.. {
            let dir = restarted(&original, 0);
            dir.cut_power_after(cut);
            let done = apply(&[data_dir(&dir)], &first);
            cluster.dirs.insert(2, restarted(&dir, cut));
            dir.scrap();
            let after = dirs(&cluster, &[2]);
            let resumed = rebuild::interrupted(&after).unwrap();
            match resumed.map_or_else(|| plan(&after).map(|it| it.0), Ok) {
                Ok(again) => {
                    assert_eq!(again, first, "cut {cut}");
                    apply(&after, &again).unwrap();
                }
                Err(error) => assert_eq!(error, PlanError::NothingLost),
            }
            restart(&mut cluster, &[2]).await;
            if done.is_ok() {
                assert!(cut > 20, "only {cut} disk operations");
                println!("{cut} power cuts");
                break;
            }
            cluster.kill(2).await;
            assert!(salvage(&dirs(&cluster, &[2])).files == files, "cut {cut}");
            cluster.dirs[&2].scrap();
        }
        verify(&mut cluster, &[2], files).await;
    });
}

#[test]
fn two_of_five_use_the_fresher_replicas_across_splits() {
    each(seeds(3..4), async |seed| {
        let mut cluster = grown(seed, 5).await;
        set(&cluster, "replicas", "5").await;
        pause(20).await;
        let mut files = fill(&cluster, 2, 1..4).await;
        cluster.kill(1).await;
        set(&cluster, "region_size", "256KiB").await;
        files.extend(fill(&cluster, 2, 4..9).await);
        cluster
            .until("a region is split", |status| status.regions.data > 2)
            .await;
        kill_all(&mut cluster).await;
        recover(&mut cluster, &[1, 4]).await;
        verify(&mut cluster, &[1, 4], files).await;
    });
}

#[test]
fn a_recovery_that_reached_one_of_two_survivors_can_be_planned_again() {
    once(async || {
        let mut cluster = grown(7, 4).await;
        let files = fill(&cluster, 1, 1..4).await;
        kill_all(&mut cluster).await;
        let (first, _) = plan(&dirs(&cluster, &[1, 4])).unwrap();
        apply(&dirs(&cluster, &[1]), &first).unwrap();
        recover(&mut cluster, &[1, 4]).await;
        verify(&mut cluster, &[1, 4], files).await;
        assert!(matches!(
            plan(&dirs(&cluster, &[1, 2, 4])),
            Err(PlanError::Fenced(_))
        ));
    });
}

#[test]
fn regions_without_a_replica_are_reported_by_path_while_the_master_lives() {
    each(1..4, async |victim| {
        let mut cluster = Cluster::bootstrap(4).await;
        set(&cluster, "replicas", "1").await;
        cluster.join().await;
        cluster.join().await;
        let files = fill(&cluster, 1, 1..9).await;
        // The master must know both new nodes before the drain, or one takes every region.
        pause(5).await;
        let node = polyfs_schema::ids::NodeId(1);
        cluster
            .propose(Entry::SetDraining {
                node,
                draining: true,
            })
            .await;
        pause(30).await;
        cluster
            .propose(Entry::SetDraining {
                node,
                draining: false,
            })
            .await;
        cluster
            .until("it is balanced", |status| {
                status.mrg.members.len() == 3 && status.moves.is_empty()
            })
            .await;
        pause(10).await;
        let held = cluster.nodes[&victim].groups().len() - 1;
        assert!(held < 4, "the regions are spread");
        cluster.kill(victim).await;
        let survivors: Vec<u64> = cluster.nodes.keys().copied().collect();
        let audit = async |cluster: &Cluster| {
            let access = Access::inside(cluster.nodes[&survivors[0]].clone());
            fsck::run_available(access, &|_| {}).await.unwrap()
        };
        let (report, coverage) = audit(&cluster).await;
        assert_eq!((report.findings, coverage.regions.len()), (vec![], held));
        kill_all(&mut cluster).await;
        let copied = salvage(&dirs(&cluster, &survivors));
        assert_eq!(copied.missing.is_empty(), copied.files == files);
        assert_eq!(coverage.inodes.is_empty(), copied.files == files);
        if held == 0 {
            return;
        }
        let (_, loss) = recover(&mut cluster, &survivors).await;
        assert!(loss.groups.iter().all(|group| group.source.is_none()));
        fill(&cluster, survivors[0], 100..104).await;
        let (report, coverage) = audit(&cluster).await;
        let path = |found: &polyfs_region::audit::Finding| coverage.paths.of(found.subjects()[0]);
        assert_eq!(
            report.findings.iter().map(path).collect::<Vec<_>>(),
            loss.repairs.incomplete
        );
    });
}

#[test]
fn salvage_takes_a_damaged_page_from_another_replica_or_names_it() {
    once(async || {
        let mut cluster = grown(5, 3).await;
        let mount = cluster.mount(1).await;
        let rest = vec![3; 8 * 4096];
        let content = [&[1; 4096][..], &[2; 4096], &rest].concat();
        mount.write(mount.root, "f", &content).await;
        pause(10).await;
        kill_all(&mut cluster).await;
        for node in [1_u8, 2] {
            let dir = &cluster.dirs[&node.into()];
            let page = dir
                .plain_image("data-0000")
                .chunks(4096)
                .position(|it| it == [node; 4096]);
            dir.flip("data-0000", page.unwrap() * 4096, 0x80);
        }
        cluster.dirs[&3].remove("data-0000").unwrap();
        let all = salvage(&dirs(&cluster, &[3, 1, 2]));
        assert!(all.missing.is_empty() && all.files["/f"] == content);
        let one = salvage(&dirs(&cluster, &[2]));
        assert_eq!(
            one.missing,
            ["default/f: bytes 4096..8192: no replica has an intact copy"]
        );
        assert!(one.files["/f"] == [&[1; 4096][..], &[0; 4096], &rest].concat());
    });
}

#[test]
fn salvage_names_an_open_tail_unless_it_has_a_quorum() {
    once(async || {
        let mut cluster = grown(1, 3).await;
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "f", &vec![7; 35_000]).await;
        let file = lost_chunks::File::open_in(mount).await;
        for frame in 7..11 {
            file.write(frame * 5000, &[7; 5000]).await.unwrap();
        }
        kill_all(&mut cluster).await;
        let all = salvage(&dirs(&cluster, &[1, 2, 3]));
        assert!(all.missing.is_empty() && all.files["/f"] == vec![7; 55_000]);
        let missing = salvage(&dirs(&cluster, &[2])).missing.join("\n");
        assert!(
            missing.starts_with("default/f: any appends after byte"),
            "{missing}"
        );
    });
}
