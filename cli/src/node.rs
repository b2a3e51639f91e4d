//! `polyfs node`: this machine's part of a cluster.
//!
//! Owns the order of a node's life, with a mount in the same process if one is wanted.

use polyfs_node::join::JoinConfig;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::level::Level;

use crate::arguments::NodeOptions;
use crate::http::Http;
use crate::output::usage;
use crate::serving::{Ground, Serving, is_unspecified, warn_if_open};
use crate::up::Ended;
use crate::{apart, cluster, signals, up, waypoint};

/// Runs until told to stop.
pub(crate) fn run(options: &NodeOptions) -> anyhow::Result<()> {
    if is_unspecified(&options.listen) && options.advertise.is_none() {
        return Err(usage(format!(
            "peers cannot connect to --listen {}; add --advertise HOST:PORT with this machine's address",
            options.listen
        )));
    }
    if let Some(mountpoint) = &options.mount {
        // What is wrong with the mountpoint is said before anything is started.
        polyfs_fuse::check(mountpoint)?;
        apart::check(&options.data, mountpoint)?;
    }
    apart::check_data(&options.data)?;
    cluster::block_on(serve(options))
}

async fn serve(options: &NodeOptions) -> anyhow::Result<()> {
    warn_if_open(&options.listen);
    let runtime = TokioRuntime::new();
    if options.mount.is_some() {
        runtime.keep_log_apart();
    }
    let advertise = options.advertise.as_deref();
    let mut ground = Ground::open(&runtime, &options.data, &options.listen, advertise).await?;
    let http = Http::listen(options.http.as_deref()).await?;
    if let Some(level) = options.max_feature_level {
        ground.know_up_to(Level(level));
    }
    let config = JoinConfig {
        waypoints: waypoint::for_node(&runtime, options, &ground.address).await?,
        address: ground.address.clone(),
        zone: ground.zone(options.zone.as_deref().or(options.no_zone.then_some("")))?,
        capacity: options.capacity.unwrap_or(0),
        expect: options.expect.unwrap_or(1),
        join_only: options.join_only,
    };
    let mut end = signals::end()?;
    let mut serving = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        serving = ground.serve(config) => serving?,
    };
    http.attach(std::slice::from_ref(&serving));
    signals::say("ready", &serving.node.address())?;
    let result = until_end(&mut serving, options, &mut end).await;
    serving.stop().await;
    result
}

/// The cluster needs this node, whoever unmounts what it mounts besides.
async fn until_end(
    serving: &mut Serving,
    options: &NodeOptions,
    end: &mut signals::End,
) -> anyhow::Result<()> {
    if let Some(mountpoint) = &options.mount {
        let node = serving.node.clone();
        match up::mount_and_serve(node, serving.over(), mountpoint, options.mounting, end).await {
            Ok(Ended::Told) => return Ok(()),
            Ok(Ended::Unmounted) => {}
            Err(error) if error.is::<up::UnmountedWithLoss>() => tracing::error!("{error}"),
            Err(error) => return Err(error),
        }
        tracing::warn!("unmounted; the node keeps running");
    }
    tokio::select! {
        biased;
        () = end.wait() => Ok(()),
        why = serving.over() => Err(why),
    }
}
