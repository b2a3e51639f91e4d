//! `polyfs token`, and a mount's use of its token.

use anyhow::{Context as _, bail, ensure};
use polyfs_client::ClientConfig;
use polyfs_node::runtime::Net as _;
use polyfs_node::security::admin::{self, TokenError};
use polyfs_runtime_tokio::{Credentials, SocketNet, Token};
use polyfs_schema::security::{NewToken, TlsMode, TokenLine, TokenRequest, TokenResponse};
use serde_json::{Value, json};

use crate::arguments::{Ask, Mount};
use crate::cluster::{self, Reached};
use crate::operator::{print, utc};
use crate::output::{self, usage};
use crate::security_options::TokenCommand;
use crate::{credentials, secure, status};

pub(crate) fn run(command: &TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create {
            volume,
            read_only,
            ask,
        } => cluster::block_on(create(volume, *read_only, ask)),
        TokenCommand::List(ask) => cluster::block_on(list(ask)),
        TokenCommand::Revoke { id, ask } => cluster::block_on(revoke(id, ask)),
    }
}

async fn create(volume: &str, read_only: bool, options: &Ask) -> anyhow::Result<()> {
    let token = Credentials::installed().and_then(|secret| secret.issue_token(volume, read_only));
    let token = token.ok_or_else(|| {
        usage("tokens need a cluster with a secret; pass --secret-file or set POLYFS_SECRET_FILE")
    })?;
    let access = cluster::reach(&options.cluster).await?;
    let key = token.public_key();
    let new = NewToken {
        key,
        issuer: token.issuer(),
        volume: volume.to_owned(),
        read_only,
    };
    admin::request(&access, TokenRequest::Create(new)).await?;
    if secure::Survey::of_all(&access).await.mode() <= Some(TlsMode::Optional) {
        output::notice(
            "warning: tokens restrict nothing while the cluster accepts plaintext; run `polyfs secure`",
        );
    }
    let text = token.encode();
    if options.json {
        let json = json!({ "id": key.to_string(), "volume": volume, "read_only": read_only, "token": text.as_str() });
        return credentials::print_private(&format!("{json:#}"));
    }
    credentials::print_private(&text)?;
    output::notice(&format!(
        "created token {key}; save it now, because it cannot be shown again"
    ));
    Ok(())
}

async fn fetch(access: &Reached) -> anyhow::Result<Vec<TokenLine>> {
    match admin::request(access, TokenRequest::List).await? {
        TokenResponse::List(lines) => Ok(lines),
        _ => bail!("unexpected response from the master"),
    }
}

fn state(line: &TokenLine) -> &'static str {
    if line.revoked {
        "revoking"
    } else if line.volume.is_none() {
        "volume-removed"
    } else if SocketNet.cluster_keys().first() != Some(&line.issuer) {
        "old-secret"
    } else {
        "active"
    }
}

async fn list(options: &Ask) -> anyhow::Result<()> {
    let mut lines = fetch(&cluster::reach(&options.cluster).await?).await?;
    lines.retain(|line| !line.revoked || line.mounts > 0);
    let mut table = status::table(&["id", "volume", "access", "created", "mounts", "state"]);
    let mut rows = Vec::new();
    for line in &lines {
        let (id, created, mounts) = (
            line.key.to_string(),
            utc(line.created),
            line.mounts.to_string(),
        );
        let access = if line.read_only {
            "read-only"
        } else {
            "read-write"
        };
        let volume = line.volume.as_deref().unwrap_or("-");
        table.add_row([id.as_str(), volume, access, &created, &mounts, state(line)]);
        rows.push(json!({
            "id": id,
            "volume": line.volume,
            "read_only": line.read_only,
            "created": created,
            "mounts": line.mounts,
            "state": state(line),
        }));
    }
    let text = match lines.is_empty() {
        true => "no tokens".to_owned(),
        false => table.to_string(),
    };
    print(options, &Value::Array(rows), &text)
}

async fn revoke(id: &str, options: &Ask) -> anyhow::Result<()> {
    let id = id.trim().to_ascii_lowercase();
    // Checked here and not quoted, because it may be the token itself.
    if id.len() != 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(usage(
            "a token ID is 16 hexadecimal digits; see `polyfs token list`",
        ));
    }
    let access = cluster::reach(&options.cluster).await?;
    let lines = fetch(&access).await?;
    let line = lines.iter().find(|line| line.key.to_string() == id);
    let line = line.with_context(|| format!("there is no token {id}; see `polyfs token list`"))?;
    admin::revoke(&access, line.key).await?;
    print(
        options,
        &json!({ "done": true, "id": id }),
        &format!("revoked token {id}"),
    )
}

/// The token of this process.
pub(crate) fn installed() -> Option<Token> {
    Credentials::installed()?.token()
}

/// Takes a mount's volume and access mode from its token, if it has one. A snapshot is always read-only.
pub(crate) fn with_defaults(mut options: Mount) -> Mount {
    options.read_only |= options.tree.snapshot.is_some();
    if let Some(token) = installed() {
        options.read_only |= token.read_only;
        options.tree.volume.get_or_insert(token.volume);
    }
    options
}

/// Explains why this process's token, if it has one, cannot mount. The master would only report a missing volume.
pub(crate) async fn check(access: &Reached, config: &ClientConfig) -> anyhow::Result<()> {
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
    match admin::request(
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
                "token {token} was revoked, or is unknown to this cluster; create a new one with `polyfs token create`"
            )
        }
        // Opening the session waits for the master.
        Ok(_) | Err(TokenError::Unreachable) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
