//! Registers the driver with kubelet, which calls each socket in its plugin registry.
//!
//! Kubelet 1.34 sends the socket's path as `:authority`, which the h2 crate rejects. So this is a minimal HTTP/2 server
//! that decodes no header. It tells the two methods apart by the request: only that of `GetInfo` is empty.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_csi::grpc;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
/// HTTP/2's initial flow control window. A connection ends before it has used that up.
const CONNECTION_BYTES_MAX: usize = 65_535;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(300);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// `END_STREAM` on data and headers, and `ACK` on settings and pings.
const END_OR_ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// In HPACK: entry 8 of the static table, `:status: 200`, and a literal field.
const RESPONSE_HEADERS: &[u8] = b"\x88\x00\x0ccontent-type\x10application/grpc";
const RESPONSE_TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

#[derive(Clone, Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    supported_versions: Vec<String>,
}

#[derive(Clone, Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    plugin_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// Announces the CSI socket at `endpoint`, a path on the node. Never returns.
pub(crate) async fn serve(listener: UnixListener, endpoint: &Path) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let exchange = exchange(stream, Connection::new(endpoint));
                tokio::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, exchange));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept kubelet's connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn exchange(mut stream: UnixStream, mut connection: Connection) -> Result<()> {
    stream.write_all(&frame(SETTINGS, 0, [0; 4], &[])).await?;
    let mut buffer = vec![0; 4096];
    while let count @ 1.. = stream.read(&mut buffer).await? {
        let output = connection.receive(&buffer[..count]);
        let output = output.inspect_err(|error| tracing::warn!(%error, "registration failed"))?;
        stream.write_all(&output).await?;
    }
    Ok(())
}

/// The server's side of a connection. Kubelet makes one call at a time.
struct Connection {
    info: PluginInfo,
    /// All input so far, and the start of the first frame in it that is not handled yet.
    input: Vec<u8>,
    position: usize,
    request: Vec<u8>,
}

impl Connection {
    fn new(endpoint: &Path) -> Self {
        Self {
            info: PluginInfo {
                kind: "CSIPlugin".into(),
                name: polyfs_csi::NAME.into(),
                endpoint: endpoint.to_string_lossy().into(),
                supported_versions: vec!["1.0.0".into()],
            },
            input: Vec::new(),
            position: PREFACE.len(),
            request: Vec::new(),
        }
    }

    /// Returns the bytes to send.
    fn receive(&mut self, bytes: &[u8]) -> Result<Vec<u8>> {
        self.input.extend_from_slice(bytes);
        ensure!(
            self.input.len() <= CONNECTION_BYTES_MAX,
            "the peer sent too much"
        );
        let is_http2 = self.input.iter().zip(PREFACE).all(|(a, b)| a == b);
        ensure!(is_http2, "the peer does not speak HTTP/2");
        let mut output = Vec::new();
        while let Some((kind, flags, stream, payload)) = self.next_frame() {
            let is_flagged = flags & END_OR_ACK != 0;
            match kind {
                SETTINGS if !is_flagged => output.extend(frame(SETTINGS, END_OR_ACK, stream, &[])),
                PING if !is_flagged => output.extend(frame(PING, END_OR_ACK, stream, &payload)),
                DATA => self.request.extend(payload),
                _ => {}
            }
            if kind == DATA && is_flagged {
                let response = grpc::frame(&self.respond()?);
                output.extend(frame(HEADERS, END_HEADERS, stream, RESPONSE_HEADERS));
                output.extend(frame(DATA, 0, stream, &response));
                output.extend(frame(
                    HEADERS,
                    END_HEADERS | END_OR_ACK,
                    stream,
                    RESPONSE_TRAILERS,
                ));
            }
        }
        Ok(output)
    }

    /// The type, flags, stream ID and payload of the next complete frame.
    fn next_frame(&mut self) -> Option<(u8, u8, [u8; 4], Vec<u8>)> {
        let rest = self.input.get(self.position..)?;
        let (&[a, b, c, kind, flags, ref stream @ ..], rest) =
            rest.split_first_chunk::<HEADER_BYTES>()?;
        let payload = rest.get(..u32::from_be_bytes([0, a, b, c]) as usize)?;
        self.position += HEADER_BYTES + payload.len();
        Some((kind, flags, *stream, payload.to_vec()))
    }

    fn respond(&mut self) -> Result<Vec<u8>> {
        let request = std::mem::take(&mut self.request);
        let message = grpc::unframe(&request)?;
        if message.is_empty() {
            return Ok(self.info.encode_to_vec());
        }
        let status = RegistrationStatus::decode(message)?;
        match status.plugin_registered {
            true => tracing::info!("registered with kubelet"),
            false => tracing::error!(status.error, "kubelet refused the driver"),
        }
        Ok(Vec::new())
    }
}

fn frame(kind: u8, flags: u8, stream: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("frames are small");
    [&length.to_be_bytes()[1..], &[kind, flags], &stream, payload].concat()
}

/// Checks that the responses to `frames` do not depend on how the stream is split.
pub(crate) fn exercise(frames: &[u8]) {
    let input = [PREFACE, frames].concat();
    let respond = |piece_bytes| {
        let mut connection = Connection::new(Path::new("/csi.sock"));
        let outputs = input
            .chunks(piece_bytes)
            .map(|piece| connection.receive(piece).ok());
        outputs
            .collect::<Option<Vec<_>>>()
            .map(|outputs| outputs.concat())
    };
    assert_eq!(respond(input.len()), respond(7));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_info_is_answered_once_its_request_is_complete() {
        let stream = [0, 0, 0, 1];
        let frames = [
            frame(HEADERS, END_HEADERS, stream, b"not decoded"),
            frame(DATA, 0, stream, &grpc::frame(&[])),
            frame(DATA, END_OR_ACK, stream, &[]),
        ]
        .concat();
        let mut connection = Connection::new(Path::new("/csi.sock"));
        let (last, start) = frames.split_last().unwrap();
        assert!(
            connection
                .receive(&[PREFACE, start].concat())
                .unwrap()
                .is_empty()
        );
        let response = connection.receive(&[*last]).unwrap();
        let data = frame(
            DATA,
            0,
            stream,
            &grpc::frame(&connection.info.encode_to_vec()),
        );
        assert!(response.windows(data.len()).any(|window| window == data));
        assert!(response.ends_with(RESPONSE_TRAILERS));
        exercise(&frames);
    }

    #[test]
    fn another_protocol_and_endless_input_are_refused() {
        let connection = || Connection::new(Path::new("/csi.sock"));
        assert!(connection().receive(b"GET / HTTP/1.1").is_err());
        let endless = [PREFACE, &[0xff; CONNECTION_BYTES_MAX][..]].concat();
        assert!(connection().receive(&endless).is_err());
    }
}
