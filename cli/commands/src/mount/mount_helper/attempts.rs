//! Runs `polyfs mount --daemon` for the helper: guards a permanent mount point, and retries for `wait=forever`.

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use polyfs_cli_support::{output, signals};
use polyfs_fuse::MountError;
use polyfs_supervisor::host_disks::resolve;
use tokio::process::Command;

use super::{EXIT_FAILED, EXIT_USAGE, FOREVER, Helper, NAME, WAIT_FOREVER_VARIABLE};
use crate::machine::fstab;
use crate::mount::guard;

const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// An attempt that fails sooner was refused, and has not waited for the cluster.
const REFUSAL_LIMIT: Duration = Duration::from_secs(20);

/// `words` is the command line of one attempt.
pub(super) fn run(helper: &Helper, words: &[OsString]) -> anyhow::Result<ExitCode> {
    let point = resolve(Path::new("/"), &std::path::absolute(&helper.directory)?);
    let mut executor = tokio::runtime::Builder::new_current_thread();
    let result = executor.enable_all().build()?.block_on(async {
        let mut end = signals::listen()?;
        tokio::select! {
            () = end.wait() => Ok(EXIT_FAILED.into()),
            result = repeat(helper, &point, words) => result,
        }
    });
    // After a failure, systemd would take the cover for the mount, and never start the unit again.
    if Path::new("/run/systemd/system").exists() {
        guard::uncover(&point).context("cannot unmount the mount point's guard")?;
    }
    result
}

async fn repeat(helper: &Helper, point: &Path, words: &[OsString]) -> anyhow::Result<ExitCode> {
    let binary = std::env::current_exe().context("cannot find the polyfs binary")?;
    let mut command = Command::new(binary);
    command.args(&words[1..]).kill_on_drop(true);
    if !helper.verbose {
        command.stdout(Stdio::null());
    }
    let options = helper.options.join(OsStr::new(","));
    let options = options.to_string_lossy();
    let waits_forever = match options.split(',').rfind(|it| it.starts_with("wait=")) {
        Some(wait) => wait == FOREVER,
        None => std::env::var_os(WAIT_FOREVER_VARIABLE).is_some(),
    };
    loop {
        if needs_guard(&options, point)
            && let Err(error) = guard::protect(point, true)
            && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
        {
            output::notice(&format!(
                "{NAME}: warning: {} stays writable while nothing is mounted: {error}",
                point.display()
            ));
        }
        let started = Instant::now();
        let status = command.status().await.context("cannot run polyfs mount")?;
        match status.code() {
            Some(0) => return Ok(ExitCode::SUCCESS),
            Some(code) if code == i32::from(output::USAGE) => return Ok(EXIT_USAGE.into()),
            _ => {}
        }
        // At boot a refusal can clear too: the secret may be on a late disk, or about to be updated.
        let may_clear = is_in_mount_unit() || started.elapsed() > REFUSAL_LIMIT;
        let is_mounted = || matches!(polyfs_fuse::check(point), Err(MountError::InUse(_)));
        if !waits_forever || !may_clear || is_mounted() {
            return Ok(EXIT_FAILED.into());
        }
        output::notice(&format!("{NAME}: retrying in {RETRY_PAUSE:?}"));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Whether this is a permanent mount of root. fusermount3 requires a directory that its user can write to.
fn needs_guard(options: &str, point: &Path) -> bool {
    let has = |option| options.split(',').any(|it| it == option);
    let mut entries = fstab::entries(&fstab::read(fstab::PATH)).into_iter();
    let entry = entries.find(|it| it.is_polyfs() && it.real_point() == point);
    let is_permanent = match entry {
        Some(entry) => !entry.options.iter().any(|it| fstab::permits_users(it)),
        None => has("nofail") || has("_netdev") && is_in_mount_unit(),
    };
    is_permanent && nix::unistd::geteuid().is_root()
}

fn is_in_mount_unit() -> bool {
    let groups = fstab::read("/proc/self/cgroup");
    groups.lines().any(|it| it.ends_with(".mount"))
}
