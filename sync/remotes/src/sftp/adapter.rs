//! Completes the status packets of older servers, which omit the message and its language. The library requires both.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// Some servers send a whole directory in one packet.
pub(super) const MAX_PACKET_BYTES: u32 = 64 << 20;
const BUFFER_BYTES: usize = 256 << 10;
const STATUS: u8 = 101;

/// Returns the stream for the library. It ends when the server does, or sends too long a packet.
pub(super) fn connect(
    from_server: impl AsyncRead + Unpin + Send + 'static,
    to_server: impl AsyncWrite + Unpin + Send + 'static,
) -> impl AsyncRead + AsyncWrite + Unpin + Send + 'static {
    let (responses_in, responses_out) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(forward(BufReader::new(from_server), responses_in));
    tokio::io::join(responses_out, to_server)
}

async fn forward(
    mut source: impl AsyncRead + Unpin,
    mut sink: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    loop {
        let mut length = source.read_u32().await?;
        if length > MAX_PACKET_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }
        let mut packet = vec![0; length as usize];
        source.read_exact(&mut packet).await?;
        if packet.first() == Some(&STATUS) {
            // Two empty strings. The library ignores them after a complete status.
            packet.extend([0; 8]);
            length += 8;
        }
        sink.write_u32(length).await?;
        sink.write_all(&packet).await?;
    }
}
