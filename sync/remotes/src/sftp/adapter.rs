//! Rewrites the packets between the SFTP library and a server, where the library is narrower than real servers.
//!
//! The library holds handles as text, so it gets them in hexadecimal. It also drops the connection at an unknown status
//! code, and loses its place in a listing after extended attributes.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// Some servers send a whole directory in one packet.
pub(super) const MAX_PACKET_BYTES: u32 = 64 << 20;
const BUFFER_BYTES: usize = 256 << 10;

const CLOSE: u8 = 4;
const READ: u8 = 5;
const WRITE: u8 = 6;
const FSTAT: u8 = 8;
const FSETSTAT: u8 = 10;
const READDIR: u8 = 12;
const STATUS: u8 = 101;
const HANDLE: u8 = 102;
const NAME: u8 = 104;
const EXTENDED: u8 = 200;

const STATUS_FAILURE: u32 = 4;
/// The last status code of version 3.
const STATUS_UNSUPPORTED: u32 = 8;
/// The flag and length of the size, the owner, the permissions and the times.
const ATTRIBUTES: [(u32, usize); 4] = [(1, 8), (2, 8), (4, 4), (8, 8)];
const ATTRIBUTE_EXTENDED: u32 = 1 << 31;

/// Returns the stream for the library. It ends when the server does, or sends a malformed packet.
pub(super) fn connect(
    from_server: impl AsyncRead + Unpin + Send + 'static,
    to_server: impl AsyncWrite + Unpin + Send + 'static,
) -> impl AsyncRead + AsyncWrite + Unpin + Send + 'static {
    let (responses_in, responses_out) = tokio::io::duplex(BUFFER_BYTES);
    let (requests_in, requests_out) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(forward(
        BufReader::new(from_server),
        responses_in,
        rewrite_response,
    ));
    tokio::spawn(forward(requests_out, to_server, rewrite_request));
    tokio::io::join(responses_out, requests_in)
}

async fn forward(
    mut source: impl AsyncRead + Unpin,
    mut sink: impl AsyncWrite + Unpin,
    rewrite: fn(&[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    loop {
        let length = source.read_u32().await?;
        if length > MAX_PACKET_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }
        let mut packet = vec![0; length as usize];
        source.read_exact(&mut packet).await?;
        let framed = rewrite(&packet).and_then(|packet| string(&packet));
        sink.write_all(&framed.ok_or(ErrorKind::InvalidData)?)
            .await?;
        sink.flush().await?;
    }
}

/// The unread part of a packet.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn number(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.take(length as usize)
    }
}

/// Prefixes the length.
fn string(bytes: &[u8]) -> Option<Vec<u8>> {
    Some([&u32::try_from(bytes.len()).ok()?.to_be_bytes(), bytes].concat())
}

fn rewrite_request(packet: &[u8]) -> Option<Vec<u8>> {
    let mut fields = Fields(packet);
    let has_handle = match fields.take(5)?[0] {
        CLOSE | READ | WRITE | FSTAT | FSETSTAT | READDIR => true,
        EXTENDED => fields.string()? == b"fsync@openssh.com",
        _ => false,
    };
    if !has_handle {
        return Some(packet.to_vec());
    }
    let before = &packet[..packet.len() - fields.0.len()];
    let bytes = fields
        .string()?
        .chunks(2)
        .map(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok());
    Some(
        [
            before,
            &string(&bytes.collect::<Option<Vec<_>>>()?)?,
            fields.0,
        ]
        .concat(),
    )
}

fn rewrite_response(packet: &[u8]) -> Option<Vec<u8>> {
    let mut fields = Fields(packet);
    // The type and the request ID.
    let mut output = fields.take(5)?.to_vec();
    match output[0] {
        HANDLE => {
            let digits =
                String::from_iter(fields.string()?.iter().map(|byte| format!("{byte:02x}")));
            output.extend(string(digits.as_bytes())?);
        }
        STATUS => {
            let code = Some(fields.number()?).filter(|&code| code <= STATUS_UNSUPPORTED);
            output.extend(code.unwrap_or(STATUS_FAILURE).to_be_bytes());
            // Older servers omit the message and its language.
            output.extend(string(fields.string().unwrap_or_default())?);
            output.extend(string(b"")?);
        }
        NAME => {
            let count = fields.number()?;
            output.extend(count.to_be_bytes());
            for _ in 0..count {
                copy_name(&mut fields, &mut output)?;
            }
        }
        _ => output.extend(fields.0),
    }
    Some(output)
}

/// Copies one entry of a listing without its `ls -l` line and its extended attributes.
fn copy_name(fields: &mut Fields<'_>, output: &mut Vec<u8>) -> Option<()> {
    output.extend(string(fields.string()?)?);
    fields.string()?;
    output.extend(string(b"")?);
    let flags = fields.number()?;
    output.extend((flags & !ATTRIBUTE_EXTENDED).to_be_bytes());
    for (_, length) in ATTRIBUTES.into_iter().filter(|(flag, _)| flags & flag != 0) {
        output.extend(fields.take(length)?);
    }
    if flags & ATTRIBUTE_EXTENDED != 0 {
        for _ in 0..fields.number()? {
            fields.string().and(fields.string())?;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_of_a_handle_returns_to_the_server() {
        let (handle, id) = (string(&Vec::from_iter(0..=255)).unwrap(), [0, 0, 0, 7]);
        let response = rewrite_response(&[&[HANDLE], &id[..], &handle].concat()).unwrap();
        let text = &response[5..];
        assert!(text[4..].is_ascii());
        let fsync = [&[EXTENDED], &id[..], &string(b"fsync@openssh.com").unwrap()].concat();
        let plain =
            [CLOSE, READ, WRITE, FSTAT, FSETSTAT, READDIR].map(|kind| [&[kind], &id[..]].concat());
        for start in plain.iter().chain([&fsync]) {
            let sent = rewrite_request(&[start, text, b"rest"].concat());
            assert_eq!(sent.unwrap(), [start, &handle[..], b"rest"].concat());
        }
    }

    #[test]
    fn a_damaged_listing_is_refused_or_rewritten_without_a_panic() {
        let text = string(b"name").unwrap();
        let entry = [
            &text[..],
            &text,
            &[0x80, 0, 0, 4, 0, 0, 1, 0, 0, 0, 0, 1],
            &text,
            &text,
        ]
        .concat();
        let packet = [&[NAME, 0, 0, 0, 1, 0, 0, 0, 2][..], &entry, &entry].concat();
        assert!(rewrite_response(&packet).is_some());
        for at in 0..packet.len() {
            assert_eq!(rewrite_response(&packet[..at]), None);
            for byte in [0, STATUS, HANDLE, 0xff] {
                let mut damaged = packet.clone();
                damaged[at] = byte;
                if let Some(output) = rewrite_response(&damaged).filter(|output| output[0] == NAME)
                {
                    assert_eq!(rewrite_response(&output), Some(output));
                }
            }
        }
    }
}
