//! A consumer's position in the logs of all regions, and its text form.

use alloc::format;
use alloc::string::String;
use core::fmt::{self, Write as _};
use core::str::FromStr;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::place::{PLACES, Place};
use polyfs_schema::time::Timestamp;
use siphasher::sip::SipHasher13;
use thiserror::Error;

const MAGIC: &str = "polyfs-cursor";
const VERSION: u32 = 1;

/// Where a consumer resumes. It is displayed and parsed as one line of ASCII.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    pub(super) cluster: ClusterId,
    pub(super) volume: VolumeId,
    /// For the first place of each region, the time of the last change that was read there.
    pub(super) positions: SortedMap<Place, Timestamp>,
}

/// Why a text is no [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CursorError {
    /// It is something else, or fails its checksum.
    #[error("it is damaged or is not a cursor")]
    Invalid,
    /// It has this later version.
    #[error("a newer release of polyfs wrote it (version {0})")]
    Newer(u32),
}

fn checksum(text: &str) -> String {
    format!("{:016x}", SipHasher13::new().hash(text.as_bytes()))
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = format!(
            "{MAGIC} {VERSION} {:032x} {}",
            self.cluster.0, self.volume.0
        );
        for (place, time) in &self.positions {
            write!(text, " {}:{}.{:09}", place.0, time.seconds, time.nanos)?;
        }
        write!(f, "{text} {}", checksum(&text))
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let version = text
            .strip_prefix(MAGIC)
            .and_then(|rest| rest.split(' ').nth(1)?.parse::<u32>().ok());
        match version {
            Some(VERSION) => parse(text).ok_or(CursorError::Invalid),
            Some(newer) if newer > VERSION => Err(CursorError::Newer(newer)),
            _ => Err(CursorError::Invalid),
        }
    }
}

fn parse(text: &str) -> Option<Cursor> {
    let (body, sum) = text.rsplit_once(' ')?;
    let mut words = body.split(' ').skip(2);
    let cursor = Cursor {
        cluster: ClusterId(u128::from_str_radix(words.next()?, 16).ok()?),
        volume: VolumeId(words.next()?.parse().ok()?),
        positions: words.map(parse_position).collect::<Option<_>>()?,
    };
    (sum == checksum(body) && cursor.positions.contains_key(&Place(0))).then_some(cursor)
}

fn parse_position(word: &str) -> Option<(Place, Timestamp)> {
    let (place, time) = word.split_once(':')?;
    let (seconds, nanos) = time.split_once('.')?;
    let place = Place(place.parse().ok()?);
    let time = Timestamp {
        seconds: seconds.parse().ok()?,
        nanos: nanos.parse().ok()?,
    };
    (place.0 < PLACES).then_some((place, time))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    const GOLDEN: &str = "polyfs-cursor 1 000000000000000000000000000000ab 7 0:5.000000006 256:5.000000006 b6bd5a6cab00f3ff";

    #[test]
    fn the_text_form_is_pinned() {
        let time = Timestamp {
            seconds: 5,
            nanos: 6,
        };
        let cursor = Cursor {
            cluster: ClusterId(0xab),
            volume: VolumeId(7),
            positions: [(Place(0), time), (Place(256), time)].into(),
        };
        assert_eq!(cursor.to_string(), GOLDEN);
        assert_eq!(format!("\u{feff}{GOLDEN}\r\n").parse(), Ok(cursor));
        assert_eq!(
            "polyfs-cursor 2 x".parse::<Cursor>(),
            Err(CursorError::Newer(2))
        );
    }

    #[test]
    fn any_truncation_or_changed_byte_is_refused() {
        for at in 0..GOLDEN.len() {
            assert!(GOLDEN[..at].parse::<Cursor>().is_err(), "{at}");
            let mut bytes = GOLDEN.as_bytes().to_vec();
            bytes[at] ^= 1;
            assert!(
                String::from_utf8(bytes).unwrap().parse::<Cursor>().is_err(),
                "{at}"
            );
        }
    }
}
