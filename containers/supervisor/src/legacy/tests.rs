//! Scripts stand for the installed binary and the new one.

use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;
use crate::host_dir::{Entry, replace};

fn status(level: Option<u16>) -> Value {
    let node = json!({"id": 1, "address": "", "state": "alive", "replicas": 1});
    let level = level.map(|current| json!({"current": current}));
    json!({"health": "ok", "why": [], "nodes": [node], "regions": {"under_replicated": 0}, "feature_level": level})
}

async fn install(path: &Path, output: &Value) {
    let script = format!("#!/bin/sh\necho '{output}'");
    replace(path, script.as_bytes(), 0o700).unwrap();
    // A child that another test has just forked may still have the script open for writing.
    for _ in 0..1000 {
        if tokio::process::Command::new(path).output().await.is_ok() {
            return;
        }
    }
}

#[tokio::test]
async fn only_a_stopped_node_or_one_at_level_10_is_upgraded() {
    let temporary = tempfile::tempdir().unwrap();
    let (dir, new) = (HostDir::new(temporary.path()), temporary.path().join("new"));
    assert!(check_upgrade(&new, &dir, "new").await.is_ok(), "a new host");
    let [.., high, low] = std::process::id().to_be_bytes();
    let settings = Settings {
        release: "old".into(),
        address: Some([127, 112, high, low].into()),
        ..Settings::default()
    };
    settings.save(&dir).unwrap();
    for (level, is_running, accepts_new, is_upgraded) in [
        (Some(9), false, false, false),
        (Some(10), true, false, true),
        (Some(12), true, false, true),
        (None, false, false, true),
        (None, true, false, false),
        (None, true, true, true),
    ] {
        install(&dir.path(Entry::Binary), &status(level)).await;
        install(&new, &json!(accepts_new.then(|| status(None)))).await;
        let node = TcpListener::bind(settings.node_address().unwrap()).await;
        let _node = is_running.then_some(node.unwrap());
        let result = check_upgrade(&new, &dir, "new").await;
        assert_eq!(result.is_ok(), is_upgraded, "{level:?}: {result:?}");
        assert!(check_upgrade(&new, &dir, "old").await.is_ok(), "installed");
    }
}
