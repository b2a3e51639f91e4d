//! The stored form of a base: a header, then checksummed frames of changes (docs/reference/format.md).

use std::io;

use super::{Base, Change, Content, Digests, Generation, Intent, Observed, Record};
use crate::{Attributes, Identity, Kind, Side, TreePath, Version, history::History};

const MAGIC: &[u8; 8] = b"PFSMBASE";
/// The newest version. A base that needs none of its changes is written as version 1.
const FORMAT: u8 = 2;
pub(crate) const HEADER_BYTES: usize = MAGIC.len() + 1;

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the mirror's state is damaged")
}

/// The header and a first frame.
pub(crate) fn encode(changes: impl Iterator<Item = Change>) -> Vec<u8> {
    let mut format = 1;
    let changes = changes.inspect(|change| format = format.max(version_of(change)));
    let mut out = append_frame([&MAGIC[..], &[0]].concat(), changes);
    out[MAGIC.len()] = format;
    out
}

/// The first format version that has this change.
fn version_of(change: &Change) -> u8 {
    let is_plain =
        |side: &Observed| side.xattrs.is_none() && !side.was_covered && side.history.is_none();
    match change {
        Change::Record(_, Some(record)) if !record.sides.iter().all(is_plain) => 2,
        Change::Identity(..)
        | Change::Record(..)
        | Change::Intent(..)
        | Change::WithheldPeak(_) => 1,
        Change::Amend(..) | Change::Generation(..) | Change::Checked(..) => 2,
    }
}

pub(crate) fn append_frame(mut out: Vec<u8>, changes: impl Iterator<Item = Change>) -> Vec<u8> {
    out.extend([0; 8]);
    let start = out.len();
    changes.for_each(|change| change.put(&mut out));
    let length = (out.len() - start) as u64;
    out[start - 8..start].copy_from_slice(&length.to_le_bytes());
    let checksum = blake3::hash(&out[start..]);
    out.extend(checksum.as_bytes());
    out
}

/// Returns the base and the number of bytes used, which excludes a torn last frame.
pub(crate) fn decode(bytes: &[u8]) -> io::Result<(Base, usize)> {
    let (&format, mut rest) = bytes
        .strip_prefix(MAGIC)
        .and_then(<[u8]>::split_first)
        .ok_or_else(damaged)?;
    if !(1..=FORMAT).contains(&format) {
        let message = format!("the mirror's state has format {format}, which needs a newer polyfs");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let (mut base, mut used) = (Base::default(), 0);
    while let Some(mut payload) = take_frame(&mut rest) {
        while !payload.is_empty() {
            base.apply(Change::take(&mut payload).ok_or_else(damaged)?);
        }
        used = bytes.len() - rest.len();
    }
    // The first frame is written atomically, and a frame with a successor was synced.
    if used == 0 || take_frame(&mut rest).is_some() {
        return Err(damaged());
    }
    Ok((base, used))
}

fn take_frame<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(u64::from_le_bytes(Field::take(input)?)).ok()?;
    let payload = input.split_off(..length)?;
    (blake3::hash(payload) == <[u8; 32]>::take(input)?).then_some(payload)
}

pub(crate) trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(input: &mut &[u8]) -> Option<Self>;
}

/// Decodes one byte as an index into `values`.
fn one_of<T: Copy>(input: &mut &[u8], values: &[T]) -> Option<T> {
    values.get(usize::from(*input.split_off_first()?)).copied()
}

impl<const N: usize> Field for [u8; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        input.split_off(..N)?.try_into().ok()
    }
}

impl Field for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        self.to_le_bytes().put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Field::take(input).map(Self::from_le_bytes)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some((A::take(input)?, B::take(input)?))
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.is_some().into());
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        if one_of(input, &[false, true])? {
            T::take(input).map(Some)
        } else {
            Some(None)
        }
    }
}

impl Field for TreePath {
    fn put(&self, out: &mut Vec<u8>) {
        u32::try_from(self.as_bytes().len())
            .expect("paths are bounded")
            .put(out);
        out.extend(self.as_bytes());
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let length = usize::try_from(u32::take(input)?).ok()?;
        Self::new(input.split_off(..length)?).ok()
    }
}

impl Field for Vec<u8> {
    fn put(&self, out: &mut Vec<u8>) {
        u32::try_from(self.len())
            .expect("extended attributes are bounded")
            .put(out);
        out.extend(self);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let length = usize::try_from(u32::take(input)?).ok()?;
        Some(input.split_off(..length)?.to_vec())
    }
}

impl Field for Content {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        (self.size.to_le_bytes(), self.hash).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let kind = one_of(input, &[Kind::File, Kind::Directory, Kind::Symlink])?;
        let (size, hash) = Field::take(input)?;
        Some(Self {
            kind,
            size: u64::from_le_bytes(size),
            hash,
        })
    }
}

impl Field for Observed {
    fn put(&self, out: &mut Vec<u8>) {
        self.version.map(|version| version.0).put(out);
        (self.attributes.mode, self.attributes.owner).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let version = <Option<_> as Field>::take(input)?.map(Version);
        let (mode, owner) = Field::take(input)?;
        Some(Self {
            version,
            attributes: Attributes { mode, owner },
            ..Self::default()
        })
    }
}

impl Field for Record {
    fn put(&self, out: &mut Vec<u8>) {
        self.content.put(out);
        self.sides.iter().for_each(|side| side.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            content: Field::take(input)?,
            sides: [Field::take(input)?, Field::take(input)?],
        })
    }
}

/// A record with the fields of version 2.
struct Extended(Record);

impl Field for Extended {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        for side in &self.0.sides {
            let present = |it: Digests| (it != Digests::default()).then_some((it.acls, it.others));
            let flags = u8::from(side.was_covered) | (u8::from(side.history.is_some()) << 1);
            (side.xattrs.map(present), [flags]).put(out);
            if let Some(it) = side.history {
                (it.mtime_ns.to_le_bytes(), it.earlier.to_le_bytes()).put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let mut record = Record::take(input)?;
        for side in &mut record.sides {
            let digests: Option<Option<_>> = Field::take(input)?;
            side.xattrs = digests
                .map(Option::unwrap_or_default)
                .map(|(acls, others)| Digests { acls, others });
            let flags = one_of(input, &[0_u8, 1, 2, 3])?;
            side.was_covered = flags & 1 != 0;
            if flags & 2 != 0 {
                side.history = Some(History {
                    mtime_ns: i64::from_le_bytes(Field::take(input)?),
                    earlier: u64::from_le_bytes(Field::take(input)?),
                });
            }
        }
        Some(Self(record))
    }
}

impl Field for Change {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Identity(side, identity) => ([0, *side as u8], identity.0).put(out),
            Self::WithheldPeak(files) => ([3_u8], *files).put(out),
            Self::Record(path, Some(record)) if version_of(self) == 2 => {
                ([4_u8], (path.clone(), Extended(*record))).put(out);
            }
            Self::Amend(path, record) => ([5_u8], (path.clone(), Extended(*record))).put(out),
            Self::Generation(side, it) => {
                (
                    [6, *side as u8],
                    (it.series.to_le_bytes(), it.number.to_le_bytes()),
                )
                    .put(out);
            }
            Self::Checked(side, dir, version) => {
                ([7, *side as u8], (dir.clone(), version.map(|it| it.0))).put(out);
            }
            Self::Record(path, record) => {
                out.push(1);
                path.put(out);
                record.put(out);
            }
            Self::Intent(path, intent) => {
                out.push(2);
                path.put(out);
                ([intent.side as u8], intent.content).put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(match input.split_off_first()? {
            0 => Self::Identity(one_of(input, &Side::BOTH)?, Identity(Field::take(input)?)),
            1 => Self::Record(Field::take(input)?, Field::take(input)?),
            2 => {
                let (path, side) = (Field::take(input)?, one_of(input, &Side::BOTH)?);
                Self::Intent(
                    path,
                    Intent {
                        side,
                        content: Field::take(input)?,
                    },
                )
            }
            3 => Self::WithheldPeak(Field::take(input)?),
            4 => Self::Record(Field::take(input)?, Some(Extended::take(input)?.0)),
            5 => Self::Amend(Field::take(input)?, Extended::take(input)?.0),
            6 => {
                let side = one_of(input, &Side::BOTH)?;
                let (series, number) = Field::take(input)?;
                let [series, number] = [series, number].map(u64::from_le_bytes);
                Self::Generation(side, Generation { series, number })
            }
            7 => {
                let side = one_of(input, &Side::BOTH)?;
                let (dir, version): (_, Option<_>) = Field::take(input)?;
                Self::Checked(side, dir, version.map(Version))
            }
            _ => return None,
        })
    }
}
