//! HTTP on the engine's socket, with one connection for each request.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use polyfs_supervisor::go_json;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The minor number of the newest API version that the models were checked against.
const API_MINOR: u32 = 57;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("Docker did not respond within {TIMEOUT:?}")]
    Timeout,
    #[error("Docker responded with status {0}: {1}")]
    Refused(StatusCode, String),
    #[error("cannot decode Docker's reply to {0}: {1}")]
    Decode(String, serde_json::Error),
}

pub(super) type Reply<T> = Result<T, Error>;

/// A media type and the content.
type Body = Option<(&'static str, Vec<u8>)>;

/// A client of the engine.
#[derive(Clone)]
pub(crate) struct Docker {
    socket: String,
    /// The start of each path, which selects the API version.
    prefix: String,
}

impl Docker {
    pub(super) async fn connect(socket: &str) -> Reply<Self> {
        let mut docker = Self {
            socket: socket.strip_prefix("unix://").unwrap_or(socket).into(),
            prefix: String::new(),
        };
        docker.prefix = prefix(&docker.get("/version").await?);
        Ok(docker)
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Reply<T> {
        let body = self.send(Method::GET, path, None).await?;
        go_json::decode(&body).map_err(|error| Error::Decode(path.into(), error))
    }

    pub(super) async fn post(&self, path: &str) -> Reply<()> {
        self.send(Method::POST, path, None).await.map(drop)
    }

    pub(super) async fn post_json(&self, path: &str, body: &Value) -> Reply<()> {
        let body = Some(("application/json", body.to_string().into()));
        self.send(Method::POST, path, body).await.map(drop)
    }

    pub(super) async fn delete(&self, path: &str) -> Reply<()> {
        self.send(Method::DELETE, path, None).await.map(drop)
    }

    pub(super) async fn send(&self, method: Method, path: &str, body: Body) -> Reply<Bytes> {
        let (media_type, content) = body.unwrap_or(("application/json", Vec::new()));
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.prefix))
            .header(HOST, "docker")
            .header(CONTENT_TYPE, media_type)
            .body(Full::new(Bytes::from(content)))?;
        let exchanged = tokio::time::timeout(TIMEOUT, self.exchange(request)).await;
        let (status, body) = exchanged.map_err(|_| Error::Timeout)??;
        // The latter means that a container is already in the requested state.
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(body);
        }
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let message = json["message"].as_str().unwrap_or(text.trim());
        Err(Error::Refused(status, message.into()))
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Reply<(StatusCode, Bytes)> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = TokioIo::new(stream.map_err(Error::Connect)?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        // It ends once the sender and the response are dropped. They report its errors.
        tokio::spawn(connection);
        let response = sender.send_request(request).await?;
        Ok((response.status(), response.collect().await?.to_bytes()))
    }
}

/// Selects the version nearest to ours among those in the engine's reply to `/version`.
fn prefix(version: &Value) -> String {
    let minor = |key: &str| version[key].as_str()?.strip_prefix("1.")?.parse().ok();
    let supported = API_MINOR.max(minor("MinAPIVersion").unwrap_or(0));
    minor("ApiVersion").map_or_else(String::new, |it| format!("/v1.{}", supported.min(it)))
}

/// `text` as a segment of a path, or a value in a query.
pub(super) fn escape(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_version_is_one_that_the_engine_supports() {
        for (oldest, newest, expected) in [
            ("1.12", "1.41", "/v1.41"),
            ("1.44", "1.70", "/v1.57"),
            ("1.60", "1.70", "/v1.60"),
            ("2.0", "2.1", ""),
        ] {
            let version = json!({"MinAPIVersion": oldest, "ApiVersion": newest});
            assert_eq!(prefix(&version), expected);
        }
    }
}
