//! Carries the summaries and reports of [survivors].
//!
//! It uses the stopped node's port, which the firewall already allows, and TLS with the cluster secret.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use polyfs_net::links::cluster_at;
use polyfs_net::runtime::{FrameReceiver as _, FrameSender as _, Listener as _, Net as _};
use polyfs_runtime_tokio::{SocketListener, SocketNet, SocketReceiver, SocketSender, TokioRuntime};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::security::Principal;
use polyfs_schema::wire::Frame;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::report::Report;
use super::survivors::{self, Summary, Survivors};

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// For one frame, on a slow link.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Empty until this host has read its data directory.
pub(super) type Shared = Arc<Mutex<Option<Survivors>>>;

/// What was found at the address of a node.
pub(super) enum Contact {
    /// A running node of this cluster.
    Node(ClusterId),
    /// A survivor whose node is stopped, and whose report is not ready.
    Preparing,
    /// A survivor, which is now in the shared state, or nothing.
    Other,
}

/// Responds to other survivors until it is dropped.
pub(super) async fn serve(mut listener: SocketListener, shared: Shared) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            // Mounts and nodes dial this port too, and are disconnected.
            Ok((sender, receiver, _)) => {
                drop(connections.spawn(respond(sender, receiver, shared.clone())))
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn respond(
    mut sender: SocketSender,
    mut receiver: SocketReceiver,
    shared: Shared,
) -> anyhow::Result<()> {
    let request = receive_summary(&mut receiver).await?;
    let request = request.context("the request has no summary")?;
    let prepared = shared.lock().as_ref().map(|survivors| {
        let response = survivors.summary();
        let is_wanted = !request.reports.contains(&response.address);
        (response, is_wanted.then(|| survivors.own_report()))
    });
    let summary = prepared.as_ref().map(|(summary, _)| summary);
    send(&mut sender, survivors::encode(summary)).await?;
    let Some((response, report)) = prepared else {
        return Ok(());
    };
    let (report, mut offset) = (report.unwrap_or_default(), 0);
    while let Some(chunk) = report.next_chunk(&mut offset)? {
        send(&mut sender, chunk).await?;
    }
    // The peer closes the connection when it has everything.
    let _closed = timeout(FRAME_TIMEOUT, receiver.receive()).await?;
    if let Some(survivors) = &mut *shared.lock() {
        survivors.exchanged(&response, &request, None);
    }
    Ok(())
}

/// Finds out what runs at `address`, and exchanges summaries if it is a survivor.
pub(super) async fn contact(address: &str, shared: &Shared) -> Contact {
    if let Ok(cluster) = cluster_at(&TokioRuntime::new(), address).await {
        return Contact::Node(cluster);
    }
    request(address, shared).await.unwrap_or(Contact::Other)
}

async fn request(address: &str, shared: &Shared) -> anyhow::Result<Contact> {
    let (mut sender, mut receiver) = timeout(DIAL_TIMEOUT, SocketNet.dial(address)).await??;
    let request = shared.lock().as_ref().map(Survivors::summary);
    let request = request.context("this host has no report yet")?;
    send(&mut sender, survivors::encode(Some(&request))).await?;
    let Some(response) = receive_summary(&mut receiver).await? else {
        return Ok(Contact::Preparing);
    };
    let mut report = None;
    if !request.reports.contains(&response.address) {
        let bytes = report.insert(Report::default());
        while bytes.len() < response.report_bytes {
            let frame = timeout(FRAME_TIMEOUT, receiver.receive()).await??;
            if let Err(error) = bytes.write_all(&frame.header) {
                // The recovery must wait for this survivor, not leave it out.
                tracing::warn!(address, %error, "cannot store a survivor's report");
                return Ok(Contact::Preparing);
            }
        }
    }
    if let Some(survivors) = &mut *shared.lock() {
        survivors.exchanged(&request, &response, report.map(Arc::new));
    }
    Ok(Contact::Other)
}

async fn send(sender: &mut SocketSender, bytes: Vec<u8>) -> anyhow::Result<()> {
    let frame = Frame {
        header: bytes.into(),
        payload: Vec::new(),
    };
    Ok(timeout(FRAME_TIMEOUT, sender.send(vec![frame])).await??)
}

async fn receive_summary(receiver: &mut SocketReceiver) -> anyhow::Result<Option<Summary>> {
    let frame = timeout(DIAL_TIMEOUT, receiver.receive()).await??;
    // A report lists the file names of all volumes, so a token does not suffice.
    ensure!(
        receiver.principal() == Principal::Cluster,
        "the peer lacks the cluster secret"
    );
    survivors::decode(&frame.header)
}
