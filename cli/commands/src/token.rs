//! `polyfs token`.

use anyhow::Context as _;
use polyfs_access::security;
use polyfs_cli_support::format::table;
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::CommonOptions;
use polyfs_command_line::security_options::TokenCommand;
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::{Credentials, SocketNet};
use polyfs_schema::security::{NewToken, TlsMode, TokenLine, TokenRequest};
use serde_json::{Value, json};

use crate::terminal::outcome::print;
use crate::{cluster, credentials, secure};

pub(crate) fn run(command: &TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create {
            volume,
            read_only,
            common,
        } => cluster::block_on(create(volume, *read_only, common)),
        TokenCommand::List(common) => cluster::block_on(list(common)),
        TokenCommand::Revoke { id, common } => cluster::block_on(revoke(id, common)),
    }
}

async fn create(volume: &str, read_only: bool, options: &CommonOptions) -> anyhow::Result<()> {
    let no_secret = || {
        usage("tokens need a cluster with a secret; pass --secret-file or set POLYFS_SECRET_FILE")
    };
    let token = Credentials::installed().and_then(|secret| secret.issue_token(volume, read_only));
    let token = token.ok_or_else(no_secret)?;
    let access = cluster::reach(&options.cluster).await?;
    let survey = secure::Survey::of_all(&access).await;
    if survey.is_open() {
        return Err(no_secret());
    }
    let key = token.public_key();
    let new = NewToken {
        key,
        issuer: token.issuer(),
        volume: volume.to_owned(),
        read_only,
    };
    security::request(&access, TokenRequest::Create(new)).await?;
    if survey.mode() <= Some(TlsMode::Optional) {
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

async fn list(options: &CommonOptions) -> anyhow::Result<()> {
    let mut lines = secure::tokens(&cluster::reach(&options.cluster).await?).await?;
    lines.retain(|line| !line.revoked || line.mounts > 0);
    let mut table = table(&["id", "volume", "access", "created", "mounts", "state"]);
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

async fn revoke(id: &str, options: &CommonOptions) -> anyhow::Result<()> {
    let id = id.trim().to_ascii_lowercase();
    // Checked here and not quoted, because it may be the token itself.
    if id.len() != 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(usage(
            "a token ID is 16 hexadecimal digits; see `polyfs token list`",
        ));
    }
    let access = cluster::reach(&options.cluster).await?;
    let lines = secure::tokens(&access).await?;
    let line = lines.iter().find(|line| line.key.to_string() == id);
    let line = line.with_context(|| format!("there is no token {id}; see `polyfs token list`"))?;
    security::revoke(&access, line.key).await?;
    print(
        options,
        &json!({ "done": true, "id": id }),
        &format!("revoked token {id}"),
    )
}
