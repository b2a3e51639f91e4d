//! Acceptance test that copies, compares and removes a tree of many small files.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::{Context, Measurement, Requires, TestCase, up};

const FILES: u64 = 5_000;

/// cp -a of a tree, compared, removed.
pub(super) const COPY: TestCase = TestCase {
    id: "tree-copy",
    title: "cp -a of 5,000 files arrives unchanged, after a restart too, and rm -rf removes it",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run: copy,
};

/// Bytes that depend on `seed` alone.
pub(super) fn content(seed: u64, length: u64) -> Vec<u8> {
    let mut rng = SplitMix64::seed_from_u64(seed);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    // Whole words, because this crate is not optimised.
    let mut bytes = Vec::with_capacity(length.next_multiple_of(8));
    while bytes.len() < length {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// Makes a tree of `FILES` files below `root`: mostly small, some of several chunks, modes, links, names of all kinds.
pub(super) fn generate(root: &Path) -> Result<()> {
    let mut rng = SplitMix64::seed_from_u64(42);
    for number in 0..FILES {
        let directory = root.join(format!("d{}/e{}", number % 40, number % 7));
        std::fs::create_dir_all(&directory)?;
        let length = match rng.next_u64() % 100 {
            0 => 1 + rng.next_u64() % (3 << 20),
            1..=10 => rng.next_u64() % 100_000,
            11..=15 => 0,
            _ => rng.next_u64() % 6_000,
        };
        let path = directory.join(format!("file-{number}.ü {}", number % 3));
        std::fs::write(&path, content(number, length))?;
        let mode = [0o644, 0o600, 0o755, 0o444][usize::try_from(number % 4)?];
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))?;
        if number % 50 == 0 {
            symlink(
                format!("../{number}"),
                directory.join(format!("link-{number}")),
            )?;
            std::fs::hard_link(&path, directory.join(format!("hard-{number}")))?;
        }
    }
    Ok(())
}

fn copy(context: &Context) -> Result<Measurement> {
    let limit = Duration::from_secs(300);
    let source = context.directory("source")?;
    generate(&source)?;
    let mount = up::up(context)?;
    let target = mount.point.join("target");
    let started = Instant::now();
    context.bash("cp -a", r#"cp -a "$1" "$2""#, &[&source, &target], limit)?;
    let took = started.elapsed();
    let lines = context.compare(&source, &target, limit)?;
    ensure!(lines > 2 * 5_000, "the listing is too short: {lines}");
    mount.stop()?;
    let mount = up::up(context)?;
    context.compare(&source, &target, limit)?;
    let started = Instant::now();
    context.bash("rm -rf", r#"rm -rf "$1"; [ ! -e "$1" ]"#, &[&target], limit)?;
    let removed = started.elapsed();
    ensure!(
        std::fs::read_dir(&mount.point)?.next().is_none(),
        "something is left after rm -rf"
    );
    mount.stop()?;
    let more = format!("rm -rf {:.2} s", removed.as_secs_f64());
    Ok(Measurement::new(took.as_secs_f64(), "s", &more))
}
