//! A gRPC server for unary calls on a Unix socket.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::net::{UnixListener, UnixStream};

use crate::services::Services;
use crate::status::{Code, Result};

/// CSI limits each map to 4 KiB, so real requests are far smaller.
const REQUEST_BYTES_MAX: usize = 1 << 20;
const STREAMS_MAX: u32 = 256;
/// The bytes that `grpc-message` must escape, beside those outside ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Prefixes an encoded message with its compression flag and length.
pub fn frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("responses are small");
    [&[0][..], &length.to_be_bytes(), message].concat()
}

/// The one message in the body of a unary request.
///
/// # Errors
/// If the body is truncated or compressed, or holds more.
pub fn unframe(body: &[u8]) -> Result<&[u8]> {
    match body.split_first_chunk() {
        Some((&[0, a, b, c, d], message))
            if u32::try_from(message.len()) == Ok(u32::from_be_bytes([a, b, c, d])) =>
        {
            Ok(message)
        }
        Some((&[1, _, _, _, _], _)) => {
            Err(Code::Unimplemented.with("compression is not supported"))
        }
        _ => Err(Code::Internal.with("the request is not one gRPC message")),
    }
}

/// Serves connections until the future is dropped.
pub async fn serve(listener: UnixListener, services: Arc<Services>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve_connection(stream, services.clone()))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a CSI connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn serve_connection(
    stream: UnixStream,
    services: Arc<Services>,
) -> std::result::Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX);
    let mut connection = builder.handshake(stream).await?;
    while let Some(call) = connection.accept().await {
        let (request, sender) = call?;
        let services = services.clone();
        // In a task of its own, a call runs to completion even if the caller disconnects.
        tokio::spawn(async move { respond(sender, handle(&services, request).await) });
    }
    Ok(())
}

async fn handle(services: &Services, request: Request<RecvStream>) -> Result<Vec<u8>> {
    let (head, mut stream) = request.into_parts();
    let mut body = Vec::new();
    while let Some(data) = stream.data().await {
        let data = data.map_err(|error| Code::Internal.with(error))?;
        if body.len() + data.len() > REQUEST_BYTES_MAX {
            return Err(Code::ResourceExhausted.with("the request exceeds 1 MiB"));
        }
        body.extend_from_slice(&data);
        let _reset = stream.flow_control().release_capacity(data.len());
    }
    let method = head.uri.path();
    let result = services.call(method, unframe(&body)?).await;
    result.inspect_err(|status| tracing::info!(method, code = ?status.code, %status, "call failed"))
}

fn respond(
    mut sender: SendResponse<Bytes>,
    result: Result<Vec<u8>>,
) -> std::result::Result<(), h2::Error> {
    let mut response = Response::new(());
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", content_type);
    let mut stream = sender.send_response(response, false)?;
    let mut trailers = HeaderMap::new();
    match result {
        Ok(message) => {
            stream.send_data(frame(&message).into(), false)?;
            trailers.insert("grpc-status", 0.into());
        }
        Err(status) => {
            let text = utf8_percent_encode(status.message.trim(), ESCAPED).to_string();
            let text = text.parse().expect("the text is printable ASCII");
            trailers.insert("grpc-status", (status.code as i32).into());
            trailers.insert("grpc-message", text);
        }
    }
    stream.send_trailers(trailers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_holds_exactly_one_message() {
        let body = frame(b"abc");
        assert_eq!(unframe(&body).unwrap(), b"abc");
        assert_eq!(unframe(&frame(b"")).unwrap(), b"");
        for end in 0..body.len() {
            assert!(unframe(&body[..end]).is_err());
        }
        assert!(unframe(&body.repeat(2)).is_err());
        let compressed = unframe(&[1, 0, 0, 0, 0]).unwrap_err();
        assert_eq!(compressed.code, Code::Unimplemented);
    }
}
