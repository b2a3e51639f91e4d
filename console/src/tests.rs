//! Tests of the server over loopback sockets.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::server::CONNECTIONS_MAX;
use crate::{Fetch, Resource, Source, serve};

const LOGIN: &str = "Authorization: Bearer good\r\n";

#[derive(Default)]
struct FakeNode {
    is_hung: bool,
    fetches: AtomicUsize,
}

impl Source for FakeNode {
    fn fetch(&self, resource: Resource) -> Fetch {
        self.fetches.fetch_add(1, Ordering::Relaxed);
        match self.is_hung {
            true => Box::pin(std::future::pending()),
            false => Box::pin(async move { Ok(format!("{resource:?}")) }),
        }
    }

    fn admits(&self, token: Option<&str>) -> bool {
        token == Some("good")
    }

    fn metrics_type(&self) -> &'static str {
        "text/plain"
    }
}

async fn start() -> SocketAddr {
    serve("127.0.0.1:0", Arc::new(FakeNode::default()))
        .await
        .unwrap()
}

fn send(server: SocketAddr, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(server).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(120)))
        .unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn request(server: SocketAddr, line: &str, headers: &str) -> TcpStream {
    send(
        server,
        &format!("{line} HTTP/1.1\r\nHost: test\r\n{headers}\r\n"),
    )
}

/// Reads until the server closes the connection.
#[track_caller]
fn expect(mut stream: TcpStream, status: u16, part: &str) {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(
        response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(part),
        "{response}"
    );
}

#[tokio::test]
async fn names_need_a_login_even_when_cached() {
    let server = start().await;
    let wrong = "Authorization: Bearer bad\r\n";
    for line in ["GET /api/status", "GET /api/load", "GET /api/snapshots"] {
        expect(request(server, line, LOGIN), 200, "application/json");
        expect(request(server, line, ""), 401, "polyfs console");
        expect(request(server, line, wrong), 401, "polyfs console");
    }
    for (line, headers, status, part) in [
        ("GET /metrics", LOGIN, 200, "with_names: true"),
        ("GET /metrics", "", 200, "with_names: false"),
        ("GET /metrics?scope=node", "", 200, "node_only: true"),
        ("GET /metrics", wrong, 401, "expired"),
        ("GET /healthz", "", 200, "Health"),
        ("GET /", "", 200, "default-src 'self'"),
    ] {
        expect(request(server, line, headers), status, part);
    }
}

#[tokio::test]
async fn bad_requests_are_refused_without_waiting_for_their_end() {
    let server = start().await;
    for (line, headers, status) in [
        ("POST /", "Content-Length: 9999999999\r\n", 413),
        ("GET /metrics", "Transfer-Encoding: chunked\r\n", 413),
        ("DELETE /api/status", LOGIN, 405),
        ("GET /../Cargo.toml", "", 404),
        ("\x16\x03\x01", "", 400),
    ] {
        expect(request(server, line, headers), status, "");
    }
    for start in ["GET /", "GET / HTTP/1.1\r\nCookie: "] {
        expect(
            send(server, &format!("{start}{}", "a".repeat(100_000))),
            431,
            "",
        );
    }
}

#[tokio::test]
async fn stalled_clients_are_closed_and_do_not_lock_out_others() {
    let server = start().await;
    let mut stalled: Vec<_> = (0..=CONNECTIONS_MAX).map(|_| send(server, "")).collect();
    let partial = send(server, "GET / HTTP/1.1\r\nHo");
    expect(request(server, "GET /healthz", ""), 200, "");
    assert_eq!(
        stalled[0].read(&mut [0]).unwrap(),
        0,
        "evicted before its timeout"
    );
    expect(stalled.pop().unwrap(), 408, "");
    expect(partial, 408, "");
}

#[tokio::test]
async fn clients_share_one_fetch_and_a_hung_node_is_unhealthy() {
    let node = Arc::new(FakeNode {
        is_hung: true,
        ..FakeNode::default()
    });
    let server = serve("127.0.0.1:0", node.clone()).await.unwrap();
    for client in [(); 20].map(|()| request(server, "GET /healthz", "")) {
        expect(client, 503, "did not respond");
    }
    assert_eq!(node.fetches.load(Ordering::Relaxed), 1);
}
