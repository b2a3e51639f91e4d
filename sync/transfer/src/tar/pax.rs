//! Pax extended headers: records of the form `LENGTH KEYWORD=VALUE\n`, which override an entry's header.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use polyfs_collections::SortedMap;
use polyfs_schema::acl::AclKind;
use polyfs_schema::time::Timestamp;

use crate::error::invalid;

const NANOS_PER_SECOND: i128 = 1_000_000_000;
const GNU_XATTR: &[u8] = b"SCHILY.xattr.";
const LIBARCHIVE_XATTR: &[u8] = b"LIBARCHIVE.xattr.";

/// The keyword of an ACL's text.
pub(super) const fn acl_keyword(kind: AclKind) -> &'static str {
    match kind {
        AclKind::Access => "SCHILY.acl.access",
        AclKind::Default => "SCHILY.acl.default",
    }
}

/// The records that apply to an entry.
#[derive(Clone, Default)]
pub(super) struct Records {
    values: SortedMap<Vec<u8>, Vec<u8>>,
    /// Offsets and lengths in turn, from the repeated keywords of sparse format 0.0.
    sparse_numbers: Vec<u64>,
}

impl Records {
    /// Adds the records of one extended header.
    pub(super) fn parse(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while bytes.first().is_some_and(|byte| *byte != 0) {
            let (keyword, value, rest) =
                split_record(bytes).ok_or_else(|| invalid("a pax header is malformed"))?;
            if let b"GNU.sparse.offset" | b"GNU.sparse.numbytes" = keyword {
                self.sparse_numbers.push(decimal(value)?);
            } else {
                self.values.insert(keyword.to_vec(), value.to_vec());
            }
            bytes = rest;
        }
        Ok(())
    }

    /// An empty value cancels a global one.
    pub(super) fn get(&self, keyword: &str) -> Option<&[u8]> {
        let value = self.values.get(keyword.as_bytes())?;
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn number<T: FromStr>(&self, keyword: &str) -> io::Result<Option<T>> {
        self.get(keyword).map(decimal).transpose()
    }

    pub(super) fn time(&self, keyword: &str) -> io::Result<Option<Timestamp>> {
        let parse = |text| parse_time(text).ok_or_else(|| invalid("a pax time is invalid"));
        self.get(keyword).map(parse).transpose()
    }

    /// The extents in sparse format 0.0 or 0.1.
    pub(super) fn sparse_map(&self) -> io::Result<Vec<Range<u64>>> {
        let Some(map) = self.get("GNU.sparse.map") else {
            return extents(&self.sparse_numbers);
        };
        let numbers = map.split(|byte| *byte == b',').map(decimal);
        extents(&numbers.collect::<io::Result<Vec<u64>>>()?)
    }

    /// Libarchive writes each attribute in both encodings, with the same escaped name.
    pub(super) fn xattrs(&self) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let mut xattrs = BTreeMap::new();
        if let Some(context) = self.get("RHT.security.selinux") {
            xattrs.insert(b"security.selinux".to_vec(), context.to_vec());
        }
        // Linux has no such ACLs, so destinations report it like any attribute that they cannot hold.
        if let Some(text) = self.get("SCHILY.acl.ace") {
            xattrs.insert(b"NFSv4 ACL".to_vec(), text.to_vec());
        }
        for (keyword, value) in &self.values {
            if let Some(name) = keyword.strip_prefix(LIBARCHIVE_XATTR) {
                let unpadded = value.split(|byte| *byte == b'=').next().unwrap_or_default();
                let value = STANDARD_NO_PAD
                    .decode(unpadded)
                    .map_err(|_| invalid("an extended attribute is not valid base64"))?;
                xattrs.insert(percent_encoding::percent_decode(name).collect(), value);
            } else if let Some(name) = keyword.strip_prefix(GNU_XATTR)
                && !self.values.contains_key(&[LIBARCHIVE_XATTR, name].concat())
            {
                xattrs.insert(unescape(name), value.clone());
            }
        }
        Ok(xattrs)
    }
}

/// The first record's keyword and value, and the remaining records. A value may contain any byte.
fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = bytes.iter().position(|byte| *byte == b' ')?;
    let (record, rest) = bytes.split_at_checked(decimal(&bytes[..space]).ok()?)?;
    let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    Some((&pair[..equals], &pair[equals + 1..], rest))
}

pub(super) fn decimal<T: FromStr>(text: &[u8]) -> io::Result<T> {
    let number = str::from_utf8(text).ok().and_then(|it| it.parse().ok());
    number.ok_or_else(|| invalid("a header has an invalid number"))
}

/// Pairs offsets with lengths.
pub(super) fn extents(numbers: &[u64]) -> io::Result<Vec<Range<u64>>> {
    let (pairs, rest) = numbers.as_chunks::<2>();
    let extent = |[offset, length]: &[u64; 2]| Some(*offset..offset.checked_add(*length)?);
    let all: Option<Vec<_>> = pairs.iter().map(extent).collect();
    all.filter(|_| rest.is_empty())
        .ok_or_else(|| invalid("a sparse map is malformed"))
}

/// Decimal seconds. Digits beyond nanoseconds are dropped.
fn parse_time(text: &[u8]) -> Option<Timestamp> {
    let text = str::from_utf8(text).ok()?;
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let nanos: i128 = format!("{fraction:0<9.9}").parse().ok()?;
    let total = sign * (i128::from(whole.parse::<u64>().ok()?) * NANOS_PER_SECOND + nanos);
    Some(Timestamp {
        seconds: total.div_euclid(NANOS_PER_SECOND).try_into().ok()?,
        nanos: total.rem_euclid(NANOS_PER_SECOND).try_into().ok()?,
    })
}

/// GNU tar escapes only `%` and `=` in an attribute's name.
fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    loop {
        let (byte, rest) = match name {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return plain,
        };
        plain.push(byte);
        name = rest;
    }
}

/// The encoded records of one extended header.
#[derive(Default)]
pub(super) struct RecordWriter(pub(super) Vec<u8>);

impl RecordWriter {
    pub(super) fn add(&mut self, keyword: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let pair = [b" ", keyword.as_ref(), b"=", value.as_ref(), b"\n"].concat();
        // The length counts its own digits.
        let digits = |length: usize| length.ilog10() as usize + 1;
        let length = pair.len() + digits(pair.len() + digits(pair.len()));
        self.0.extend(length.to_string().bytes().chain(pair));
    }

    pub(super) fn add_time(&mut self, keyword: &str, time: Timestamp) {
        let total = i128::from(time.seconds) * NANOS_PER_SECOND + i128::from(time.nanos);
        let (sign, total) = (if total < 0 { "-" } else { "" }, total.abs());
        let (whole, nanos) = (total / NANOS_PER_SECOND, total % NANOS_PER_SECOND);
        self.add(keyword, format!("{sign}{whole}.{nanos:09}"));
    }

    pub(super) fn add_xattr(&mut self, name: &[u8], value: &[u8]) {
        let mut keyword = GNU_XATTR.to_vec();
        for byte in name {
            match byte {
                b'%' => keyword.extend(b"%25"),
                b'=' => keyword.extend(b"%3D"),
                _ => keyword.push(*byte),
            }
        }
        self.add(keyword, value);
    }
}
