//! `polyfs briefcase mount`: serves a briefcase until it is unmounted or a signal arrives.

use std::io::Write as _;
use std::time::Duration;

use anyhow::Context as _;
use polyfs_briefcase::Briefcase;
use polyfs_cli_support::{output, signals};
use polyfs_command_line::briefcase_options::BriefcaseMount;
use polyfs_mount::background;
use polyfs_mount::shutdown::ShutdownSocket;

use super::{check_disjoint, failure, open};
use crate::cluster;
use crate::terminal::passphrase;

/// The pause between commits.
const TICK: Duration = Duration::from_millis(250);

pub(super) fn run(options: &BriefcaseMount) -> anyhow::Result<()> {
    let location = &options.location;
    polyfs_fuse::check(&options.mountpoint)?;
    check_disjoint(&location.path, &options.mountpoint)?;
    if background::is_child() {
        background::exit_with_parent()?;
    } else if options.daemon {
        let (reader, mut writer) = std::io::pipe()?;
        writer.write_all(passphrase::obtain(location.passphrase_file.as_deref())?.as_bytes())?;
        drop(writer);
        return background::start_with_input(reader.into());
    }
    let briefcase =
        open(location, !options.read_only).with_context(|| failure("mount", location))?;
    cluster::block_on(serve(briefcase, options))
}

async fn serve(briefcase: Briefcase, options: &BriefcaseMount) -> anyhow::Result<()> {
    let mut signals = signals::listen()?;
    let mount = polyfs_fuse::BriefcaseMount::new(briefcase, &options.mountpoint)?;
    let mut shutdown = mount.device().and_then(ShutdownSocket::open);
    if background::is_child() {
        background::detach()?;
    }
    signals::announce("mounted", &mount.path().display().to_string())?;
    loop {
        let waiter = async {
            match &mut shutdown {
                Some(shutdown) => shutdown.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = signals.wait() => break,
            () = waiter => {}
            () = tokio::time::sleep(TICK) => {
                if mount.is_gone() {
                    break;
                }
                shutdown = shutdown.or_else(|| mount.device().and_then(ShutdownSocket::open));
                if let Err(error) = mount.tick() {
                    tracing::warn!(%error, "cannot save to the briefcase; refusing further changes");
                }
            }
        }
    }
    if let Some(shutdown) = &mut shutdown {
        shutdown.close();
        shutdown.notify_saving().await;
    }
    let closed = mount
        .close()
        .with_context(|| failure("save the last changes to", &options.location));
    if let (Some(shutdown), Err(error)) = (&mut shutdown, &closed) {
        shutdown.notify_failed(&output::explain(error)).await;
    }
    closed
}
