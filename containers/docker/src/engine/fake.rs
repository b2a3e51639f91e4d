//! An engine for tests, which has a fixed reply for each path.

use std::collections::BTreeMap;

use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;

use super::Docker;

/// Returns the directory of its socket, `docker.sock`, and a client. Any other path is not found.
pub(crate) async fn engine<const N: usize>(replies: [(&str, Value); N]) -> (TempDir, Docker) {
    let mut replies = BTreeMap::from(replies.map(|(path, it)| (format!("/v1.41{path}"), it)));
    replies.insert("/version".into(), json!({"ApiVersion": "1.41"}));
    let respond = move |uri: Uri| {
        std::future::ready(match replies.get(uri.path()) {
            Some(reply) => (StatusCode::OK, Json(reply.clone())),
            None => (StatusCode::NOT_FOUND, Json(json!({"message": "not found"}))),
        })
    };
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(axum::serve(listener, Router::new().fallback(respond)).into_future());
    let docker = super::connect(socket.to_str().unwrap()).await.unwrap();
    (dir, docker)
}
