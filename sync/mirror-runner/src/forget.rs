//! `polyfs mirror --forget`.

use anyhow::bail;
use polyfs_access::status::operate;
use polyfs_access::volume;
use polyfs_cli_support::output;
use polyfs_connect::cluster::{self, ClusterAccess};
use polyfs_connect::executor;
use polyfs_master::mirrors::{MirrorReply, MirrorRequest};
use polyfs_master::operator::{Answer, Request};
use polyfs_remotes::Target;
use polyfs_schema::escape::escaped;
use serde_json::json;

use crate::config::{MirrorConfig, host_name, key};
use crate::state::State;
use crate::{connection, lock};

const UNREACHABLE: &str = "cannot reach the master; run `polyfs status` for the cause";

async fn request(access: &ClusterAccess, request: MirrorRequest) -> anyhow::Result<MirrorReply> {
    match operate(access, &Request::Mirror(request)).await {
        Some(Answer::Mirror(reply)) => Ok(reply),
        _ => bail!(UNREACHABLE),
    }
}

/// Forgets a mirror, which is named as it was started or as the status shows it.
pub(crate) fn forget(options: &MirrorConfig) -> anyhow::Result<()> {
    let own_prefix = format!("{}:", host_name());
    let own_path = options
        .target
        .to_str()
        .and_then(|it| it.strip_prefix(&own_prefix))
        .filter(|it| !it.starts_with("//"));
    let target = Target::parse(own_path.map_or(options.target.as_os_str(), AsRef::as_ref)).ok();
    let typed = target.as_ref().map(|it| key(options, it).target);
    executor::block_on(async {
        let access = cluster::reach(options.cluster.clone()).await?;
        let MirrorReply::Mirrors(all) = request(&access, MirrorRequest::List).await? else {
            bail!(UNREACHABLE);
        };
        // The mirror of a removed volume has its label, which sorts after its name.
        let mut keys = all
            .into_iter()
            .map(|it| it.key)
            .filter(|it| it.volume.split('+').next() == Some(&options.volume));
        let Some(key) =
            keys.find(|it| typed.as_ref() == Some(&it.target) || options.target == *it.target)
        else {
            bail!(
                "volume {} has no such mirror; see `polyfs status`",
                options.volume
            );
        };
        if let MirrorReply::Locked(info) =
            request(&access, MirrorRequest::Forget(key.clone())).await?
        {
            bail!(lock::already_running(&info));
        }
        if let (Some(target), Ok(volume)) = (&target, volume::find(&access, &key.volume).await) {
            let history = connection::history(&access, volume.id).await?;
            let state = State::locate(options, &history, target)?;
            if state.path().exists() {
                let _lock = state.lock()?;
                state.clear()?;
            }
        }
        let text = format!(
            "forgot the mirror of volume {} to {}",
            key.volume,
            escaped(&key.target)
        );
        match options.json {
            true => output::print(&format!("{:#}", json!({ "done": true }))),
            false => output::print(&text),
        }
    })
}
