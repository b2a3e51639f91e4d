//! A mount's use of its token.

use anyhow::{bail, ensure};
use polyfs_access::security::{self, TokenError};
use polyfs_client::ClientConfig;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_runtime_tokio::{Credentials, Token};
use polyfs_schema::security::{TokenRequest, TokenResponse};

/// The token of this process.
pub(crate) fn installed() -> Option<Token> {
    Credentials::installed()?.token()
}

/// Explains why this process's token, if it has one, cannot mount. The master would only report a missing volume.
pub(crate) async fn check(access: &ClusterAccess, config: &ClientConfig) -> anyhow::Result<()> {
    let Some(own) = installed() else {
        return Ok(());
    };
    let token = own.public_key();
    ensure!(
        config.volume == own.volume,
        "token {token} is for volume {}, not {}",
        own.volume,
        config.volume
    );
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
