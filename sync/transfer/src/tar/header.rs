//! The 512-byte header of a tar entry, and its numeric fields.

use std::io;
use std::ops::Range;

use crate::error::invalid;

pub(super) const BLOCK_BYTES: usize = 512;

pub(super) const NAME: Range<usize> = 0..100;
pub(super) const MODE: Range<usize> = 100..108;
pub(super) const UID: Range<usize> = 108..116;
pub(super) const GID: Range<usize> = 116..124;
pub(super) const SIZE: Range<usize> = 124..136;
pub(super) const MTIME: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
const TYPE: usize = 156;
pub(super) const LINK: Range<usize> = 157..257;
/// With the version.
pub(super) const MAGIC: Range<usize> = 257..265;
pub(super) const MAJOR: Range<usize> = 329..337;
pub(super) const MINOR: Range<usize> = 337..345;
/// Only in ustar. GNU's format has other fields here.
const PREFIX: Range<usize> = 345..500;

/// The number of zeros that follow `length` bytes of data.
pub(super) const fn padding(length: u64) -> u64 {
    length.wrapping_neg() % BLOCK_BYTES as u64
}

pub(super) struct Header(pub(super) [u8; BLOCK_BYTES]);

impl Header {
    /// A ustar header with a type, and zeros in its numeric fields.
    pub(super) fn new(type_flag: u8) -> Self {
        let mut header = Self([0; BLOCK_BYTES]);
        header.0[TYPE] = type_flag;
        header.set_text(MAGIC, b"ustar\x0000");
        for field in [MODE, UID, GID, SIZE, MTIME, MAJOR, MINOR] {
            header.set_number(field, 0);
        }
        header
    }

    pub(super) const fn type_flag(&self) -> u8 {
        self.0[TYPE]
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0 == [0; BLOCK_BYTES]
    }

    pub(super) fn is_gnu(&self) -> bool {
        self.0[MAGIC] == *b"ustar  \0"
    }

    /// Old implementations summed signed bytes.
    pub(super) fn has_valid_checksum(&self) -> bool {
        let sums = [self.sum(i64::from), self.sum(|it| it.cast_signed().into())];
        number(&self.0[CHECKSUM]).is_some_and(|stored: i64| sums.contains(&stored))
    }

    fn sum(&self, value: fn(u8) -> i64) -> i64 {
        let bytes = self.0.iter().enumerate();
        bytes
            .map(|(at, byte)| value(if CHECKSUM.contains(&at) { b' ' } else { *byte }))
            .sum()
    }

    /// The block with its checksum.
    pub(super) fn sealed(mut self) -> [u8; BLOCK_BYTES] {
        let checksum = format!("{:06o}\0 ", self.sum(i64::from));
        self.set_text(CHECKSUM, checksum.as_bytes());
        self.0
    }

    pub(super) fn text(&self, field: Range<usize>) -> &[u8] {
        until_nul(&self.0[field])
    }

    /// Truncates `text` to the field.
    pub(super) fn set_text(&mut self, field: Range<usize>, text: &[u8]) {
        let length = text.len().min(field.len());
        self.0[field][..length].copy_from_slice(&text[..length]);
    }

    pub(super) fn path(&self) -> Vec<u8> {
        match self.text(PREFIX) {
            prefix @ [_, ..] if self.0[MAGIC].starts_with(b"ustar\0") => {
                [prefix, b"/", self.text(NAME)].concat()
            }
            _ => self.text(NAME).to_vec(),
        }
    }

    pub(super) fn number<T: TryFrom<i128>>(&self, field: Range<usize>) -> io::Result<T> {
        number(&self.0[field]).ok_or_else(|| invalid("a header has an invalid number"))
    }

    /// Returns whether the value fits in octal. Otherwise it is stored in base 256, which is an extension.
    pub(super) fn set_number(&mut self, field: Range<usize>, value: u64) -> bool {
        let digits = field.len() - 1;
        let fits = value >> (3 * digits) == 0;
        if fits {
            self.set_text(field, format!("{value:0digits$o}\0").as_bytes());
        } else {
            let bytes = u128::from(value).to_be_bytes();
            self.set_text(field.clone(), &bytes[bytes.len() - field.len()..]);
            self.0[field.start] = 0x80;
        }
        fits
    }
}

pub(super) fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// A field of at most 12 bytes: octal digits or, if its first bit is set, a two's complement number.
fn number<T: TryFrom<i128>>(field: &[u8]) -> Option<T> {
    let value = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            let high = i128::from((first << 1).cast_signed() >> 1);
            rest.iter()
                .fold(high, |value, byte| value << 8 | i128::from(*byte))
        }
        _ => until_nul(field)
            .trim_ascii()
            .iter()
            .try_fold(0, |value, digit| {
                Some(value * 8 + i128::from(char::from(*digit).to_digit(8)?))
            })?,
    };
    T::try_from(value).ok()
}
