//! Takes a host to the role that its label asks for, unless that would cost the cluster its redundancy.
//!
//! The master moves the data, and gives up no copy before another node has it. So the checks here only spare the operator a
//! change that could not finish.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_schema::level::Level;

use crate::checks::Checks;
use crate::command;
use crate::health::Status;
use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;

const TIMEOUT: Duration = Duration::from_secs(30);
const CHECK: &str = "take the role that its label asks for";

/// What a host holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostRole {
    Storage,
    Witness,
    CopyOnly,
    /// Nothing. If the host has a node, that is copy-only and drained, so the cluster does not miss it.
    Mounts,
}

impl HostRole {
    const fn name(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Witness => "witness",
            Self::CopyOnly => "copy-only",
            Self::Mounts => "mounts",
        }
    }

    /// Reads a label's value. A host without one stores data.
    pub fn parse(label: Option<&str>) -> Result<Self> {
        let name = label.filter(|it| !it.is_empty()).unwrap_or("storage");
        let mut all = [Self::Storage, Self::Witness, Self::CopyOnly, Self::Mounts].into_iter();
        all.find(|it| it.name() == name).with_context(|| {
            format!("there is no role {name:?}; use storage, witness, copy-only or mounts")
        })
    }

    const fn flag(self) -> Option<&'static str> {
        match self {
            Self::Storage => None,
            Self::Witness => Some("--witness"),
            Self::CopyOnly | Self::Mounts => Some("--copy-only"),
        }
    }

    /// This role if a node with `flags` has it, and otherwise the role that it has.
    fn given(self, flags: &[String]) -> Self {
        let is_set = |role: &Self| flags.iter().any(|it| Some(it.as_str()) == role.flag());
        let mut flagged = [self, Self::Witness, Self::CopyOnly].into_iter();
        flagged.find(is_set).unwrap_or(Self::Storage)
    }

    /// The role after one step towards `wanted`. Only a copy-only node is drained or undrained, so that a restart comes
    /// between that and any change of its votes.
    const fn towards(self, wanted: Self) -> Self {
        match (self, wanted) {
            (Self::CopyOnly | Self::Mounts, Self::Mounts) => Self::Mounts,
            (Self::Mounts, _) | (_, Self::Mounts) => Self::CopyOnly,
            _ => wanted,
        }
    }
}

/// Takes one step towards the role in `label`, and adds the flag of the resulting role to `settings`. A refused step leaves
/// the host as it is, and is recorded in `checks`.
pub async fn apply(
    dir: &HostDir,
    label: Option<&str>,
    checks: &Checks,
    settings: &mut Settings,
) -> Result<()> {
    let Some(host) = settings.address else {
        return Ok(());
    };
    let recorded = HostRole::parse(dir.read(Entry::Role)?.as_deref())?;
    // A step that still waits for its restart is checked again: another host may have changed meanwhile.
    let saved = Settings::load(dir).ok().filter(|it| it.address.is_some());
    let current = saved.map_or(recorded, |it| recorded.given(&it.node_flags));
    let next = match HostRole::parse(label) {
        Ok(wanted) if dir.has_joined() => step(dir, host, current, wanted).await,
        // Only a storage node can start a cluster. It takes its role once others have joined.
        Ok(_) if settings.bootstrap => Ok(HostRole::Storage),
        wanted => wanted.map(|it| HostRole::Storage.towards(it)),
    };
    checks.record(CHECK, &next);
    let role = next.unwrap_or(current);
    if role != recorded {
        tracing::info!(role = role.name(), "this host changes its role");
        dir.write(Entry::Role, role.name())?;
    }
    settings.node_flags.extend(role.flag().map(Into::into));
    Ok(())
}

async fn step(
    dir: &HostDir,
    host: IpAddr,
    current: HostRole,
    wanted: HostRole,
) -> Result<HostRole> {
    let next = current.towards(wanted);
    if next == current {
        return Ok(current);
    }
    let status = Status::fetch(dir).await?;
    check(&status, host, current, next)?;
    let verb = match (current, next) {
        (_, HostRole::Mounts) => "drain",
        (HostRole::Mounts, _) => "undrain",
        _ => return Ok(next),
    };
    for id in status.ids_on(host) {
        let arguments = ["node", verb, &id.to_string()];
        command::checked(command::output(dir, &arguments, TIMEOUT).await?)?;
    }
    Ok(next)
}

/// Fails unless the cluster would survive the loss of any one host after this step.
fn check(status: &Status, host: IpAddr, current: HostRole, next: HostRole) -> Result<()> {
    ensure!(
        status.is_available() && status.is_up(host),
        "the cluster or this host's node is unavailable"
    );
    ensure!(
        next != HostRole::Witness || status.level() >= Some(Level::WITNESSES),
        "a witness needs feature level {}; upgrade all hosts first",
        Level::WITNESSES
    );
    let (storage, has_witness) = status.voters_besides(host);
    let needed = match (current, next) {
        (HostRole::Storage, HostRole::Witness) => 2,
        (HostRole::Storage | HostRole::Witness, HostRole::CopyOnly) => 3 - usize::from(has_witness),
        _ => 0,
    };
    ensure!(
        storage >= needed,
        "that would cost redundancy: it needs {needed} other running storage hosts, and there are {storage}; add one, or remove the label"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use serde_json::{Value, json};

    use super::HostRole::{CopyOnly, Mounts, Storage, Witness};
    use super::*;
    use crate::host_dir::replace;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 0));

    /// A cluster whose first host is [`HOST`]. Each host has two nodes, and a digit stands for a dead storage host.
    fn status(hosts: &str, level: u16) -> Status {
        serde_json::from_value(status_json(hosts, level)).unwrap()
    }

    fn status_json(hosts: &str, level: u16) -> Value {
        let nodes = hosts.chars().enumerate().flat_map(|(host, kind)| {
            [7791, 7792].map(|port| {
                json!({
                    "id": host * 2 + port % 2, "address": format!("10.0.0.{host}:{port}"), "replicas": 5,
                    "state": if kind.is_ascii_digit() { "dead" } else { "alive" },
                    "witness": kind == 'w', "copy_only": kind == 'c',
                })
            })
        });
        json!({
            "health": "ok", "why": [], "nodes": Vec::from_iter(nodes),
            "regions": {"under_replicated": 0}, "feature_level": {"current": level},
        })
    }

    /// A host that has joined, and whose `polyfs` records its commands.
    struct Host {
        _temporary: tempfile::TempDir,
        dir: HostDir,
    }

    impl Host {
        async fn new() -> Self {
            let temporary = tempfile::tempdir().unwrap();
            let dir = HostDir::new(temporary.path());
            let script = "#!/bin/sh\ncd ${0%/*}; case $1 in status) cat status;; *) echo $@ >>commands;; esac";
            replace(&dir.path(Entry::Binary), script.as_bytes(), 0o700).unwrap();
            dir.write(Entry::Joined, "").unwrap();
            Self::settings().save(&dir).unwrap();
            let host = Self {
                _temporary: temporary,
                dir,
            };
            host.set_cluster("s");
            // A child that another test has just forked may still have the script open for writing.
            for _ in 0..1000 {
                if Status::fetch(&host.dir).await.is_ok() {
                    break;
                }
            }
            host
        }

        fn settings() -> Settings {
            Settings {
                address: Some(HOST),
                ..Settings::default()
            }
        }

        fn beside_binary(&self, name: &str) -> PathBuf {
            self.dir.path(Entry::Binary).with_file_name(name)
        }

        fn set_cluster(&self, hosts: &str) {
            fs::write(
                self.beside_binary("status"),
                status_json(hosts, 11).to_string(),
            )
            .unwrap();
        }

        /// One round of the agent. Returns the wanted flags, and the commands that it ran.
        async fn reconcile(&self, hosts: &str, label: &str, may_restart: bool) -> String {
            self.set_cluster(hosts);
            fs::write(self.beside_binary("commands"), "").unwrap();
            let mut settings = Self::settings();
            let applied = apply(&self.dir, Some(label), &Checks::default(), &mut settings).await;
            applied.unwrap();
            if may_restart {
                settings.save(&self.dir).unwrap();
            }
            let commands = fs::read_to_string(self.beside_binary("commands")).unwrap();
            let flags = settings.node_flags.iter().map(String::as_str);
            Vec::from_iter(flags.chain(commands.lines())).join(", ")
        }
    }

    #[tokio::test]
    async fn a_host_is_drained_only_after_its_restart_and_fills_again_without_its_label() {
        let host = Host::new().await;
        for (hosts, label, may_restart, expected) in [
            ("ssw", "mounts", true, ""),
            ("sssw", "mounts", false, "--copy-only"),
            ("sssw", "mounts", true, "--copy-only"),
            (
                "cssw",
                "mounts",
                true,
                "--copy-only, node drain 1, node drain 0",
            ),
            ("cssw", "mounts", true, "--copy-only"),
            (
                "cssw",
                "",
                true,
                "--copy-only, node undrain 1, node undrain 0",
            ),
            ("cssw", "", true, ""),
        ] {
            assert_eq!(host.reconcile(hosts, label, may_restart).await, expected);
        }
    }

    #[tokio::test]
    async fn a_waiting_change_is_refused_once_another_host_has_made_its_own() {
        let host = Host::new().await;
        assert_eq!(host.reconcile("sss", "witness", false).await, "--witness");
        assert_eq!(host.reconcile("ssw", "witness", true).await, "");
    }

    #[test]
    fn a_step_that_costs_redundancy_is_refused() {
        for (hosts, current, next, is_allowed) in [
            ("sss", Storage, Witness, true),
            ("ssw", Storage, Witness, false),
            ("ssc0", Storage, Witness, false),
            ("sss", Storage, CopyOnly, false),
            ("ssss", Storage, CopyOnly, true),
            ("sssw", Storage, CopyOnly, true),
            ("ssww", Storage, CopyOnly, false),
            ("wss", Witness, CopyOnly, false),
            ("wss", Witness, Storage, true),
            ("cs", CopyOnly, Witness, true),
            ("cs", CopyOnly, Mounts, true),
        ] {
            let result = check(&status(hosts, 11), HOST, current, next);
            assert_eq!(result.is_ok(), is_allowed, "{hosts} {next:?}: {result:?}");
        }
        let refusal = check(&status("sss", 10), HOST, Storage, Witness).unwrap_err();
        assert!(refusal.to_string().contains("feature level 11"));
    }

    #[test]
    fn every_role_is_reached_in_two_steps() {
        let all = [Storage, Witness, CopyOnly, Mounts];
        for (from, to) in all.iter().flat_map(|from| all.map(|to| (*from, to))) {
            assert_eq!(from.towards(to).towards(to), to);
        }
    }

    #[tokio::test]
    async fn a_new_host_starts_in_its_role_unless_it_bootstraps_and_a_wrong_label_changes_nothing()
    {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        for (label, bootstrap, flags) in [
            (None, false, &[][..]),
            (Some("witness"), true, &[]),
            (Some("mounts"), false, &["--copy-only"]),
            (Some("witness"), false, &["--witness"]),
            (Some("arbiter"), false, &["--witness"]),
        ] {
            let mut settings = Settings {
                address: Some(HOST),
                bootstrap,
                ..Settings::default()
            };
            let applied = apply(&dir, label, &Checks::default(), &mut settings).await;
            applied.unwrap();
            assert_eq!(settings.node_flags, flags, "{label:?}");
        }
    }
}
