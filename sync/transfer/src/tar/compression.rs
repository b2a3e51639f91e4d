//! Detects an archive's compression by its content, and decodes it.

use std::io::{self, BufRead as _, BufReader, Chain, Cursor, ErrorKind, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

use super::header::{BLOCK_BYTES, Header};
use crate::error::invalid;

const BUFFER_BYTES: usize = 128 << 10;
/// The largest dictionary of xz, or window of zstd.
const WINDOW_KIB_MAX: u32 = 2 << 20;

type Input = BufReader<Chain<Cursor<Vec<u8>>, Box<dyn Read + Send>>>;

#[derive(Clone, Copy)]
enum Format {
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

impl Format {
    fn detect(first_block: &[u8]) -> Option<Self> {
        // A file's name can begin with a magic number.
        let header = first_block.first_chunk().copied().map(Header);
        match first_block {
            _ if header.is_some_and(|it| it.has_valid_checksum()) => None,
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            [b'B', b'Z', b'h', ..] => Some(Self::Bzip2),
            _ => None,
        }
    }

    /// Passes the decoder of the next member to `consume`, which reads it to its end.
    fn decode_member(
        self,
        input: &mut Input,
        consume: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            Self::Gzip => consume(&mut GzDecoder::new(input)),
            Self::Bzip2 => consume(&mut BzDecoder::new(input)),
            Self::Xz => consume(&mut XzReader::new_mem_limit(input, true, WINDOW_KIB_MAX)),
            Self::Zstd => {
                let window = u64::from(WINDOW_KIB_MAX) << 10;
                match StreamingDecoder::new_with_max_window_size(&mut *input, window) {
                    Ok(mut frame) => consume(&mut frame).and_then(|()| verify(&frame.decoder)),
                    Err(FrameDecoderError::ReadFrameHeaderError(
                        ReadFrameHeaderError::SkipFrame { length, .. },
                    )) => io::copy(&mut input.take(length.into()), &mut io::sink()).map(drop),
                    Err(error) => Err(io::Error::other(error)),
                }
            }
        }
    }

    /// Parallel compressors write several members, and bsdtar pads the last with zeros.
    fn decode(self, mut input: Input, output: &mut io::PipeWriter) -> io::Result<()> {
        loop {
            match input.fill_buf()? {
                [] => return Ok(()),
                [0, ..] => input.consume(1),
                _ => self.decode_member(&mut input, &mut |member| {
                    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, member), output).map(drop)
                })?,
            }
        }
    }
}

/// ruzstd computes a frame's checksum, but does not compare it.
fn verify(frame: &FrameDecoder) -> io::Result<()> {
    match frame.get_checksum_from_data() {
        stored @ Some(_) if stored != frame.get_calculated_checksum() => {
            Err(invalid("its checksum is wrong"))
        }
        _ => Ok(()),
    }
}

/// The output of a decoder that runs on its own thread. It ends only after every checksum has held.
pub(super) struct Decoded {
    output: io::PipeReader,
    decoder: Option<std::thread::JoinHandle<io::Result<()>>>,
    failure: Option<String>,
}

impl Read for Decoded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.output.read(buffer)?;
        if let Some(decoder) = self.decoder.take_if(|_| length == 0 && !buffer.is_empty()) {
            self.failure = match decoder.join() {
                Ok(Ok(())) => None,
                Ok(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {
                    Some("it is truncated".into())
                }
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some("the decoder failed".into()),
            };
        }
        match &self.failure {
            Some(cause) => Err(invalid(format!("cannot decompress the archive: {cause}"))),
            None => Ok(length),
        }
    }
}

pub(super) enum Stream {
    Plain(Input),
    Compressed(Decoded),
}

impl Stream {
    pub(super) fn open(mut input: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut first_block = Vec::new();
        (&mut input)
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut first_block)?;
        let format = Format::detect(&first_block);
        let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(first_block).chain(input));
        let Some(format) = format else {
            return Ok(Self::Plain(input));
        };
        let (output, mut pipe) = io::pipe()?;
        let thread = std::thread::Builder::new().name("decompress".into());
        Ok(Self::Compressed(Decoded {
            output,
            decoder: Some(thread.spawn(move || format.decode(input, &mut pipe))?),
            failure: None,
        }))
    }

    /// Verifies the checksums, which may be far behind the archive's end marker.
    pub(super) fn finish(self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Compressed(mut rest) => io::copy(&mut rest, &mut io::sink()).map(drop),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(input) => input.read(buffer),
            Self::Compressed(input) => input.read(buffer),
        }
    }
}

/// Whether an archive that begins with these bytes, preferably 512, is compressed.
pub fn is_compressed(first_block: &[u8]) -> bool {
    Format::detect(first_block).is_some()
}
