//! Power cuts at any write or sync, many seeds, against the model.

use crate::encryption::tests::maybe_encrypted;
use polyfs_seeds::Sweep;

use super::*;
use crate::wal::Verdict;

/// Runs until the power fails. Recovery must find all acknowledged records, and possibly a prefix of the later ones.
fn run(seed: u64) -> [u64; 4] {
    let mut rng = Rng::new(seed);
    let mut config = small();
    if seed % 4 == 3 {
        // So that the power often fails in a batch that begins one segment and leaves another behind. This log is never
        // full: where one batch may fill a segment, the last one is too small a reserve.
        (config.segment_bytes, config.segments_max) = (16 << 10, 1000);
    }
    let mut dir = maybe_encrypted(seed);
    create(&dir, &config, LIFE).unwrap();
    let mut model = Model::default();
    let mut counts = [0; 4];
    for boot in 1..=6 {
        dir.cut_power_after(1 + rng.below(120));
        let (acked, pending, carried) = life(&dir, &config, boot, model, &mut rng);
        counts[3] += carried;
        dir = dir.restart(rng.roll());
        let recovery = find(&dir, &config);
        match &recovery.report.verdict {
            Verdict::Clean => counts[0] += 1,
            Verdict::TornTail => counts[1] += 1,
            Verdict::Corrupt { .. } => panic!("seed {seed}: {:?}", recovery.report.verdict),
        }
        let found = recovered_model(&recovery);
        model = acked;
        let mut pending = pending.into_iter();
        while model != found {
            let Some((_, record)) = pending.next() else {
                panic!("seed {seed}, boot {boot}: what was found is no prefix, or ends too early");
            };
            model.apply(&record);
            counts[2] += 1;
        }
    }
    counts
}

/// One boot, up to the power cut; what was acknowledged, what was not, and how often segments were carried forward.
fn life(
    dir: &MemoryDir,
    config: &LogConfig,
    boot: u64,
    model: Model,
    rng: &mut Rng,
) -> (Model, VecDeque<(Ticket, Record)>, u64) {
    let Ok(mut rig) = Rig::open(dir.clone(), config.clone(), boot, model.clone()) else {
        return (model, VecDeque::new(), 0);
    };
    for step in 0..4000 {
        if random_step(&mut rig, rng).is_err() {
            break;
        }
        if step % 16 == 0 {
            assert_eq!(
                rig.says(),
                rig.now,
                "queued records are read before they are durable"
            );
        }
    }
    assert!(
        rig.push(vote(1, "")).is_err() || rig.turn().is_err(),
        "nothing goes on"
    );
    (rig.acked, rig.pending, rig.carried)
}

#[test]
fn acknowledged_records_survive_any_power_cut() {
    let simulate = |seed, counts: &mut [u64; 4]| {
        for (sum, count) in counts.iter_mut().zip(run(seed)) {
            *sum += count;
        }
        Ok(())
    };
    let limit = if polyfs_seeds::runs_all() { 100 } else { 5 };
    Sweep::new(0..1500, 60).cover(&mut [0; 4], simulate, |counts| {
        too_rare(
            ["clean", "torn", "unacknowledged", "carried"],
            *counts,
            limit,
        )
    });
}

#[test]
fn a_failed_sync_poisons_the_log_and_loses_no_acknowledged_record() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut rig = Rig::new(LogConfig {
            segments_initial: 5,
            ..small()
        });
        rig.dir.fail_sync_after(1 + rng.below(20));
        let failed = (0..4000).any(|_| random_step(&mut rig, &mut rng).is_err());
        assert!(failed, "a failed sync is no acknowledgement");
        assert_eq!(rig.log.index.push(vote(1, "")), Err(LogError::Poisoned));
        assert!(matches!(
            rig.log.index.take_batch(),
            Err(LogError::Poisoned)
        ));
        assert!(matches!(
            rig.log.index.read(GroupId(1), 1..2, 0),
            Err(LogError::Poisoned)
        ));
        let dir = rig.dir.restart(seed);
        let found = recovered_model(&find(&dir, &rig.config));
        let mut model = rig.acked;
        let mut pending = rig.pending.into_iter();
        while model != found {
            let (_, record) = pending
                .next()
                .unwrap_or_else(|| panic!("seed {seed}: lost"));
            model.apply(&record);
        }
    }
}

#[test]
fn an_interrupted_creation_leaves_no_log_or_an_empty_one() {
    for seed in 0..200 {
        let dir = maybe_encrypted(seed);
        dir.cut_power_after(1 + seed % 20);
        let made = create(&dir, &small(), LIFE).is_ok();
        let dir = dir.restart(seed);
        match recover(&dir, &small()).unwrap() {
            None => {
                assert!(!made, "seed {seed}: a log that was made is there");
                create(&dir, &small(), LIFE + 1).unwrap();
            }
            Some(recovery) => assert!(recovery.report.groups.is_empty()),
        }
        let mut rig = Rig::open(dir, small(), 1, Model::default()).unwrap();
        rig.push(vote(1, "a")).unwrap();
        rig.settle().unwrap();
        let rig = rig.reopen();
        assert_eq!(rig.says().0.len(), 1);
        assert!(
            rig.log.writer.layout().reusable >= 2,
            "the segments are complete again"
        );
    }
}
