//! The flags and commands for secrets and tokens.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};

use crate::CommonOptions;

// Flags of every command. A doc comment here would replace the description of `polyfs`.
#[derive(Args, Debug)]
pub struct CredentialOptions {
    /// Authenticate and encrypt all connections with the cluster secret in this file; see `polyfs secret new`.
    /// [default: /etc/polyfs/secret for root, else ~/.config/polyfs/secret]
    #[arg(
        long,
        global = true,
        help_heading = "Security",
        value_name = "FILE",
        env = "POLYFS_SECRET_FILE",
        hide_env_values = true
    )]
    pub secret_file: Option<PathBuf>,
    /// Mount with the volume token in this file instead of the secret; see `polyfs token create`.
    #[arg(
        long,
        global = true,
        help_heading = "Security",
        value_name = "FILE",
        env = "POLYFS_TOKEN_FILE",
        hide_env_values = true
    )]
    pub token_file: Option<PathBuf>,
    /// Neither use nor create the default secret. Anyone who can reach such a cluster, on any machine, has full access.
    #[arg(long, global = true, help_heading = "Security", env = "POLYFS_NO_SECRET", value_parser = BoolishValueParser::new())]
    pub no_secret: bool,
    /// While migrating to a secret, also accept peers that have none. `polyfs secure` ends this.
    #[arg(long, global = true, help_heading = "Security", env = "POLYFS_ALLOW_PLAINTEXT", value_parser = BoolishValueParser::new())]
    pub allow_plaintext: bool,
}

// Flags of every command.
#[derive(Args, Debug)]
pub struct DiskKeyOptions {
    /// Encrypt a new node's data directory, and open an encrypted one, with the key in this file; see `polyfs secret new`.
    /// To change the key, put the new one on the first line and the old one on the second.
    #[arg(
        long,
        global = true,
        help_heading = "Security",
        value_name = "FILE",
        env = "POLYFS_DISK_KEY_FILE",
        hide_env_values = true
    )]
    pub disk_key_file: Option<PathBuf>,
    /// While migrating to --disk-key-file, also start on data directories that are not encrypted.
    #[arg(long, global = true, hide_short_help = true, help_heading = "Security", env = "POLYFS_ALLOW_PLAIN_DISKS", value_parser = BoolishValueParser::new())]
    pub allow_plain_disks: bool,
    /// An agent changes this with the key, so that the supervisor restarts the node.
    #[arg(long, global = true, hide = true)]
    disk_key_id: Option<String>,
}

#[derive(Subcommand, Debug)]
pub enum SecretCommand {
    /// Print a new random cluster secret or disk key. Save it in /etc/polyfs/secret, or in a file for --secret-file or --disk-key-file.
    New,
}

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Print a new token for `polyfs mount --token-file FILE`. It is shown only once.
    Create {
        /// The only volume that the token can mount.
        volume: String,
        /// Forbid all changes.
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// List the tokens and their IDs.
    #[command(alias = "ls")]
    List(CommonOptions),
    /// Invalidate a token, and wait until its mounts have lost access.
    Revoke {
        /// The token's ID, from `polyfs token list`.
        id: String,
        #[command(flatten)]
        common: CommonOptions,
    },
}

/// `polyfs console`.
#[derive(Args, Debug)]
pub struct Console {
    /// How long the token works. Only rotating the secret ends it earlier.
    #[arg(long, value_name = "DURATION", default_value = "12h", allow_hyphen_values = true, value_parser = super::values::duration)]
    pub valid_for: std::time::Duration,
    /// The HTTP address of a node, to show a link that logs in.
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = super::values::http_listen)]
    pub http: Option<String>,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// `polyfs secure`.
#[derive(Args, Debug)]
pub struct Secure {
    #[command(flatten)]
    pub common: CommonOptions,
    /// Proceed even if some peers are unreachable or still use plaintext. Those are disconnected.
    #[arg(long)]
    pub force: bool,
}
