//! The client side of `polyfs token` and `polyfs secure`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::CompactCollect as _;
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::security::{
    Principal, PublicKey, SecurityReport, TlsMode, TokenRequest, TokenResponse,
};
use thiserror::Error;

use crate::Access;
use crate::status::operate;

/// Regions record the end of a session once its leases have expired, which takes a few seconds.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(45);
const REVOKE_POLL: Duration = Duration::from_millis(250);

/// Why a token command failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TokenError {
    /// No master responded.
    #[error(
        "cannot reach the master; run `polyfs status` for the cause. It is safe to retry this command"
    )]
    Unreachable,
    /// The master refused the request.
    #[error("{0}")]
    Refused(String),
    /// Not all regions recorded a revocation in time.
    #[error(
        "the token is revoked, but some regions have not yet ended its mounts; check `polyfs status`, then run this command again"
    )]
    Incomplete,
}

/// Sends a token request to the master.
///
/// # Errors
/// When the master is unreachable or refuses it.
pub async fn request<R: Runtime>(
    access: &Access<R>,
    request: TokenRequest,
) -> Result<TokenResponse, TokenError> {
    match operate(access, &Request::Token(request)).await {
        Some(Answer::Token(response)) => Ok(response),
        Some(Answer::Refused(why)) => Err(TokenError::Refused(why)),
        _ => Err(TokenError::Unreachable),
    }
}

/// Revokes a token, and waits until every region refuses its sessions.
///
/// # Errors
/// As [`request`], and when a region stays unavailable.
pub async fn revoke<R: Runtime>(access: &Access<R>, token: PublicKey) -> Result<(), TokenError> {
    const DONE: TokenResponse = TokenResponse::Revoked { sessions_left: 0 };
    let deadline = access.runtime().now().mono + REVOKE_TIMEOUT;
    while request(access, TokenRequest::Revoke(token)).await? != DONE {
        if access.runtime().now().mono >= deadline {
            return Err(TokenError::Incomplete);
        }
        access.runtime().sleep(REVOKE_POLL).await;
    }
    Ok(())
}

/// The report of each node that responds within `timeout`. With `enforce`, each ends plaintext first.
pub async fn survey<R: Runtime>(
    access: &Access<R>,
    nodes: Vec<NodeId>,
    enforce: bool,
    timeout: Duration,
) -> BTreeMap<NodeId, SecurityReport> {
    let report = |node| async move {
        if access.here(node).is_some() {
            return Some((node, access.links().security(enforce).await));
        }
        let conn = access.links().reach(node).await?;
        // This process tries TLS first, so that node has no secret, and may not know the call.
        if conn.principal() == Principal::Plaintext {
            let report = SecurityReport {
                mode: TlsMode::Off,
                cluster_keys: Vec::new(),
                plaintext_peers: Vec::new(),
            };
            return Some((node, report));
        }
        match conn.call(Call::Security { enforce }, vec![]).await {
            Ok((Reply::Security(report), _)) => Some((node, report)),
            _ => None,
        }
    };
    let timeout = access.links().deadline(timeout);
    let reports = nodes
        .into_iter()
        .map(|node| access.in_time(timeout, report(node)));
    join_all(reports)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .compact_collect()
}
