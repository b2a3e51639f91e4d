//! A mount's use of its token.

use anyhow::{bail, ensure};
use polyfs_access::security::{self, TokenError};
use polyfs_client::ClientConfig;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_runtime_tokio::{Credentials, Token};
use polyfs_schema::level::Level;
use polyfs_schema::security::{TokenRequest, TokenResponse};

/// The token of this process.
pub(crate) fn installed() -> Option<Token> {
    Credentials::installed()?.token()
}

/// The volume to mount for `wanted`. The name in this process's token stands for the token's volume, even after a rename.
pub(crate) async fn resolve(access: &ClusterAccess, wanted: &str) -> String {
    let current = match installed().filter(|own| own.volume == wanted) {
        Some(own) => current_name(access, &own).await,
        None => None,
    };
    current.unwrap_or_else(|| wanted.into())
}

/// `None` if the master does not name it. Its check of the token's rights does not depend on this.
async fn current_name(access: &ClusterAccess, token: &Token) -> Option<String> {
    access.await_level().await;
    if access.links().gate().level() < Some(Level::VOLUME_IDENTITY) {
        return None;
    }
    match security::request(access, TokenRequest::VolumeName(token.public_key())).await {
        Ok(TokenResponse::VolumeName(name)) => name,
        _ => None,
    }
}

/// Explains why this process's token, if it has one, cannot mount. The master would only report a missing volume.
pub(crate) async fn check(access: &ClusterAccess, config: &ClientConfig) -> anyhow::Result<()> {
    let Some(own) = installed() else {
        return Ok(());
    };
    let token = own.public_key();
    if config.volume != own.volume {
        let name = current_name(access, &own).await.unwrap_or(own.volume);
        ensure!(
            config.volume == name,
            "token {token} is for volume {name}, not {}",
            config.volume
        );
    }
    match security::request(
        access,
        TokenRequest::Rights {
            token,
            session: None,
        },
    )
    .await
    {
        Ok(TokenResponse::Rights(None)) => {
            bail!(
                "token {token} was revoked, or is unknown to this cluster; create a new one with `polyfs token create VOLUME`"
            )
        }
        // Opening the session waits for the master.
        Ok(_) | Err(TokenError::Unreachable) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
