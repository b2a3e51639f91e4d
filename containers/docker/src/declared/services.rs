//! Reads the volumes and options in the services of a swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result};
use polyfs_schema::task::Service;
use serde_json::Value;

use super::{Declared, Source, Survey, mounted, parse_time_ms};
use crate::engine::{self, Docker};

const SLOT: &str = "{{.Task.Slot}}";

/// What a host can know about services.
pub enum Membership {
    /// It is in no swarm.
    Standalone,
    /// Only the managers' report tells. So it is for an engine whose socket is elsewhere.
    Worker,
    Manager(Survey),
}

/// # Errors
/// If the engine fails or does not respond, or the swarm has no leader.
pub async fn membership(socket: &str) -> Result<Membership> {
    if !Path::new(socket).exists() {
        return Ok(Membership::Worker);
    }
    let docker = engine::connect(socket).await?;
    Ok(match docker.info().await?.swarm() {
        Some(swarm) if swarm.is_manager => Membership::Manager(survey(&docker).await?),
        Some(_) => Membership::Worker,
        None => Membership::Standalone,
    })
}

/// Fails with the status 503 on any host but a manager.
pub(crate) async fn survey(docker: &Docker) -> Result<Survey> {
    let swarm = docker.swarm().await?;
    let id = swarm["ID"].as_str().context("the swarm has no ID")?;
    Ok(read(id, &docker.services().await?))
}

fn read(swarm: &str, services: &Value) -> Survey {
    let mut services = Vec::from_iter(services.as_array().into_iter().flatten());
    services.sort_by_key(|it| it["Spec"]["Name"].as_str());
    let (mut users, mut declared) = (BTreeMap::new(), BTreeMap::new());
    let (mut listed, mut other_services) = (Vec::new(), BTreeSet::new());
    for service in services {
        let spec = &service["Spec"];
        let name = spec["Name"].as_str().unwrap_or_default();
        let stack = spec["Labels"]["com.docker.stack.namespace"].as_str();
        let mounts = &spec["TaskTemplate"]["ContainerSpec"]["Mounts"];
        let starts_first = |key| spec[key]["Order"] == "start-first";
        listed.extend(mounted(mounts).next().map(|_| Service {
            id: service["ID"].as_str().unwrap_or_default().into(),
            starts_first: starts_first("UpdateConfig") || starts_first("RollbackConfig"),
        }));
        for (template, options) in mounted(mounts) {
            let volume = template.replace(' ', "").replace("{{.Service.Name}}", name);
            if *users
                .entry(volume.clone())
                .or_insert_with(|| name.to_owned())
                != name
            {
                other_services.insert((volume.clone(), name.into()));
            }
            let Some(options) = options else { continue };
            let merged = declared.entry(volume.clone()).or_insert_with(|| Declared {
                volume,
                ..Declared::default()
            });
            // The removal of a stack must not look like the removal of its options from another.
            if merged.options.is_empty() {
                merged.source = Source::Services(swarm.into(), stack.unwrap_or(name).into());
            }
            merged.time_ms = merged.time_ms.max(parse_time_ms(&service["UpdatedAt"]));
            for (key, values) in options {
                merged.options.entry(key).or_default().extend(values);
            }
        }
    }
    Survey {
        reporter: Some(format!("swarm/{swarm}")),
        declared: declared.into_values().collect(),
        services: Some(users),
        other_services,
        swarm: Some((swarm.into(), listed)),
    }
}

/// Whether `pattern` is the volume's name, or gives it for some value of `{{.Task.Slot}}`.
#[must_use]
pub fn names_volume(pattern: &str, volume: &str) -> bool {
    let Some((before, after)) = pattern.split_once(SLOT) else {
        return pattern == volume;
    };
    let slot = volume
        .strip_prefix(before)
        .and_then(|it| it.strip_suffix(after));
    slot.is_some_and(|it| it.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn services_name_external_volumes_and_declare_only_ours() {
        let service = |name, source, driver, size| {
            let order = if name == "b" {
                "start-first"
            } else {
                "stop-first"
            };
            let config = json!({"Name": driver, "Options": {"snapshot_limit": size}});
            let mount = json!({"Type": "volume", "Source": source, "VolumeOptions": {"DriverConfig": config}});
            json!({"UpdatedAt": "1970-01-01T00:00:01.5Z", "Spec": {"Name": name, "UpdateConfig": {"Order": order}, "TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}}})
        };
        let services = json!([
            service("b", "db", "polyfs:latest", "1G"),
            service("a", "db", "polyfs", "2G"),
            service("c", "{{.Service.Name}}-{{ .Task.Slot }}", "", "3G"),
            service("d", "nfs", "local", "4G"),
        ]);
        let survey = read("id", &services);
        let listed = &survey.swarm.as_ref().unwrap().1;
        assert!(
            listed
                .iter()
                .map(|it| it.starts_first)
                .eq([false, true, false])
        );
        let [db] = &survey.declared[..] else {
            panic!("{survey:?}")
        };
        assert_eq!((db.time_ms, db.options["snapshot-limit"].len()), (1500, 2));
        assert_eq!(survey.other_services, [("db".into(), "b".into())].into());
        let users = survey.services.unwrap();
        let is_named = |volume| users.keys().any(|it| names_volume(it, volume));
        assert_eq!(["db", "c-12"].map(is_named), [true; 2]);
        assert_eq!(["db2", "c-", "c-x", "nfs"].map(is_named), [false; 4]);
    }

    #[tokio::test]
    async fn a_locked_manager_is_not_standalone_and_a_failed_list_is_an_error() {
        let of = async |swarm| {
            let (dir, _) = engine::fake::engine([("/info", json!({"Swarm": swarm}))]).await;
            membership(dir.path().join("docker.sock").to_str().unwrap()).await
        };
        let locked = of(json!({"LocalNodeState": "locked", "NodeID": ""})).await;
        assert!(matches!(locked, Ok(Membership::Worker)));
        let alone = of(json!({"LocalNodeState": "inactive"})).await;
        assert!(matches!(alone, Ok(Membership::Standalone)));
        let manager = json!({"LocalNodeState": "active", "ControlAvailable": true});
        assert!(of(manager).await.is_err());
    }
}
