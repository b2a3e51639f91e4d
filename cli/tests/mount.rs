//! The binary on a real FUSE mount, for plain `cargo test`. `harness/acceptance` has the full suite.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::mount::Mount;

/// Only ends a hang: the machine may be very busy.
const START_LIMIT: Duration = Duration::from_secs(300);

/// Fails if this user cannot mount any FUSE filesystem here. It runs none of PolyFS, so no bug of ours skips the test.
fn check_fuse(point: &Path) -> Result<()> {
    let script = r#"
        exec 3<>/dev/fuse || exit
        if [ "$(id -u)" = 0 ]; then
            mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 probe "$1" || exit
            exec 3>&-
            umount -l "$1"
        elif [ ! -u "$(command -v fusermount3 || command -v fusermount)" ]; then
            echo "fusermount3 is not installed"; exit 1
        elif grep -q '^NoNewPrivs:.1' /proc/self/status ||
            (( (0x$(sed -n 's/^CapBnd:.//p' /proc/self/status) >> 21 & 1) == 0 )); then
            echo "fusermount3 cannot gain CAP_SYS_ADMIN"; exit 1
        fi"#;
    let mut probe = polyfs_processes::bash(script, &[point]);
    polyfs_processes::check("the FUSE probe", &mut probe, START_LIMIT).map(drop)
}

fn up(scratch: &Path, point: &Path) -> Result<Mount> {
    let mut command = polyfs_processes::command(env!("CARGO_BIN_EXE_polyfs"));
    command.arg("up").arg(point);
    command.arg("--data").arg(scratch.join("data"));
    Mount::start_within("polyfs up", &mut command, point, scratch, START_LIMIT)
}

#[test]
fn a_synced_file_survives_a_crash_of_a_real_mount() -> Result<()> {
    let scratch =
        tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).or_else(|_| tempfile::tempdir())?;
    // AppArmor's profile of fusermount3 permits mount points below /tmp, but not in every build directory.
    let point = tempfile::tempdir()?;
    let (scratch, point) = (scratch.path(), point.path());
    if let Err(error) = check_fuse(point) {
        polyfs_seeds::skip(&format!("{error:#}"));
        return Ok(());
    }

    let mut mount = up(scratch, point)?;
    let log = mount.daemon()?.output();
    assert_eq!(
        log.contains("cargo run --release"),
        cfg!(debug_assertions),
        "{log}"
    );

    let content = Vec::from_iter((0..1_500_000_u32).flat_map(u32::to_le_bytes));
    fs::create_dir(point.join("dir"))?;
    let mut file = File::create(point.join("draft"))?;
    file.write_all(&content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(point.join("draft"), point.join("dir/final"))?;
    File::open(point.join("dir"))?.sync_all()?;
    mount.kill()?;

    let mount = up(scratch, point).context("after the crash")?;
    ensure!(
        fs::read(point.join("dir/final"))? == content,
        "the content changed"
    );
    assert!(!point.join("draft").try_exists()?);
    mount.stop().map(drop)
}
