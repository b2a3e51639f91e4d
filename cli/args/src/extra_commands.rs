//! Subcommands of commands whose enums are released. Those are exhaustive, so a new variant would break a caller's match.
//!
//! The derived enums have no doc comments, which would replace their parents' help texts.

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Subcommand};

use crate::backup_flags::{BackupFlags, bandwidth_flag};
use crate::backup_options::{ChangePassphrase, Dump, Ls, Pin};
use crate::kubernetes_options::ClaimCommand;
use crate::security_options::CredentialOptions;
use crate::transfer_options::CopyVolume;
use crate::{Invocation, OkToStop};

/// Any parsed command line.
#[derive(Debug)]
pub enum Parsed {
    Standard(Invocation),
    Extra(ExtraInvocation),
}

/// A command line that [`Invocation`] cannot hold.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExtraInvocation {
    pub log: Option<String>,
    pub credentials: CredentialOptions,
    pub command: ExtraCommand,
}

#[derive(Debug)]
#[non_exhaustive]
pub enum ExtraCommand {
    Node(ExtraNodeCommand),
    Volume(ExtraVolumeCommand),
    Backup(ExtraBackupCommand, BackupFlags),
    Kubernetes(ClaimCommand),
}

#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum ExtraNodeCommand {
    /// Exit with 0 if all data stays available while these nodes are stopped, and otherwise with 1.
    OkToStop(OkToStop),
}

#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum ExtraBackupCommand {
    /// List the files in a backup. Needs no cluster.
    ///
    /// Without PATH, --backup or --recursive, it lists the backups, as `list` does.
    Ls(Ls),
    /// Write a file from a backup, or a directory as tar, to standard output. Needs no cluster.
    #[command(arg = bandwidth_flag())]
    Dump(Dump),
    /// Change the passphrase of all backups on a target. Needs no cluster.
    Passphrase(ChangePassphrase),
    /// Keep a backup, whatever the retention rules say. Needs no cluster.
    Pin(Pin),
    /// Let a pinned backup expire again. Needs no cluster.
    Unpin(Pin),
}

#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum ExtraVolumeCommand {
    /// Copy a volume's files and options into a policy: --replicas, --disks or --local.
    Copy(CopyVolume),
}

/// The commands of [`Invocation`], and the extra ones.
pub fn all_commands() -> clap::Command {
    let without_ls_alias = |it: clap::Command| match it.get_name() {
        "list" => it.visible_alias(None::<&'static str>),
        _ => it,
    };
    Invocation::command().mut_subcommands(|it| match it.get_name() {
        "volume" => ExtraVolumeCommand::augment_subcommands(it),
        "kubernetes" => ClaimCommand::augment_subcommands(it),
        "node" => ExtraNodeCommand::augment_subcommands(it),
        "backup" => ExtraBackupCommand::augment_subcommands(it.mut_subcommands(without_ls_alias)),
        _ => it,
    })
}

impl Parsed {
    /// Reads the matches of [`all_commands`].
    pub(crate) fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let command = match matches.subcommand() {
            Some(("volume", at))
                if at
                    .subcommand_name()
                    .is_some_and(ExtraVolumeCommand::has_subcommand) =>
            {
                ExtraCommand::Volume(ExtraVolumeCommand::from_arg_matches(at)?)
            }
            Some(("node", at))
                if at
                    .subcommand_name()
                    .is_some_and(ExtraNodeCommand::has_subcommand) =>
            {
                ExtraCommand::Node(ExtraNodeCommand::from_arg_matches(at)?)
            }
            Some(("backup", at))
                if at
                    .subcommand_name()
                    .is_some_and(ExtraBackupCommand::has_subcommand) =>
            {
                let flags = BackupFlags::from_arg_matches(at)?;
                ExtraCommand::Backup(ExtraBackupCommand::from_arg_matches(at)?, flags)
            }
            Some(("kubernetes", at))
                if at
                    .subcommand_name()
                    .is_some_and(ClaimCommand::has_subcommand) =>
            {
                ExtraCommand::Kubernetes(ClaimCommand::from_arg_matches(at)?)
            }
            _ => return Invocation::from_arg_matches(matches).map(Self::Standard),
        };
        Ok(Self::Extra(ExtraInvocation {
            log: matches.get_one::<String>("log").cloned(),
            credentials: CredentialOptions::from_arg_matches(matches)?,
            command,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup_options::BackupCommand;

    #[test]
    fn extra_commands_take_the_global_flags() {
        all_commands().debug_assert();
        for command in ["node ok-to-stop n1", "backup ls t /", "backup dump t f"] {
            let line = format!("polyfs --log info {command} --secret-file s");
            let parsed = crate::parse_any(line.split(' ').map(Into::into).collect());
            let Parsed::Extra(it) = parsed.unwrap() else {
                panic!("{line}")
            };
            assert!(
                it.log.is_some() && it.credentials.secret_file.is_some(),
                "{line}"
            );
        }
    }

    #[test]
    fn the_released_parser_keeps_ls_as_an_alias() {
        let command = crate::parse_line("polyfs backup ls t").unwrap().command;
        assert!(matches!(
            command,
            crate::Command::Backup(BackupCommand::List { .. })
        ));
    }
}
