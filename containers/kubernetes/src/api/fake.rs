//! An API server on loopback for unit tests. It stores namespaced objects as they are sent, and all its lists are empty.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::Api;

/// By path.
type Objects = BTreeMap<String, Value>;

#[derive(Default)]
struct Script {
    /// Statuses and bodies that take the place of the next responses.
    responses: VecDeque<(u16, Value)>,
    /// The path and query of each request.
    paths: Vec<String>,
}

pub(crate) struct FakeServer {
    script: Arc<Mutex<Script>>,
    pub(crate) api: Api,
    objects: Arc<Mutex<Objects>>,
    _account: TempDir,
}

impl FakeServer {
    pub(crate) async fn start() -> Self {
        let account = tempfile::tempdir().unwrap();
        for (name, text) in [("ca.crt", ""), ("token", "test"), ("namespace", "polyfs")] {
            std::fs::write(account.path().join(name), text).unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://localhost:{}", listener.local_addr().unwrap().port());
        let server = Self {
            api: Api::new(url, account.path().into()).unwrap(),
            objects: Arc::default(),
            script: Arc::default(),
            _account: account,
        };
        let (objects, script) = (server.objects.clone(), server.script.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                serve(stream, &objects, &script).await;
            }
        });
        server
    }

    pub(crate) fn script(&self, responses: impl IntoIterator<Item = (u16, Value)>) {
        self.script.lock().responses.extend(responses);
    }

    pub(crate) fn take_paths(&self) -> Vec<String> {
        std::mem::take(&mut self.script.lock().paths)
    }

    pub(crate) fn delete_namespace(&self, name: &str) {
        let part = format!("/namespaces/{name}/");
        self.objects.lock().retain(|path, _| !path.contains(&part));
    }
}

async fn serve(stream: TcpStream, objects: &Mutex<Objects>, script: &Mutex<Script>) {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();
    let words: Vec<_> = head.split([' ', '?']).collect();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    script
        .lock()
        .paths
        .extend(head.split(' ').nth(1).map(String::from));
    let scripted = script.lock().responses.pop_front();
    let (status, body) =
        scripted.unwrap_or_else(|| respond(&mut objects.lock(), words[0], words[1], body));
    let response =
        format!("HTTP/1.1 {status} \r\nretry-after: 0\r\nconnection: close\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.unwrap();
}

fn respond(objects: &mut Objects, method: &str, path: &str, body: Value) -> (u16, Value) {
    let path = match (method, body["metadata"]["name"].as_str()) {
        ("POST", Some(name)) => format!("{path}/{name}"),
        _ => path.to_owned(),
    };
    match (method, objects.get(&path)) {
        ("GET", _) if !path.contains("/namespaces/") => (200, json!({"metadata": {}, "items": []})),
        ("GET", Some(object)) => (200, object.clone()),
        ("GET", None) => (404, Value::Null),
        ("POST", Some(_)) => (409, Value::Null),
        ("POST" | "PATCH", None) => {
            objects.insert(path, body.clone());
            (201, body)
        }
        _ => (405, Value::Null),
    }
}
