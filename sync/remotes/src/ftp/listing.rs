//! The lines of listings.
//!
//! suppaftp's parser for the Unix format drops leading spaces and rejects special files, so it only handles the DOS format here.

use polyfs_mirror::Kind;
use suppaftp::list::ListParser;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub kind: Kind,
    pub size: u64,
    pub mode: Option<u32>,
    /// Empty unless this is a link.
    pub target: String,
}

impl Listed {
    pub(super) fn new(kind: Kind, size: u64) -> Self {
        Self {
            kind,
            size,
            mode: None,
            target: String::new(),
        }
    }
}

/// Returns the name and what the line says about it.
pub(super) fn parse(line: &str) -> Option<(String, Listed)> {
    parse_unix(line).or_else(|| {
        let file = ListParser::parse_dos(line).ok()?;
        let kind = if file.is_directory() {
            Kind::Directory
        } else {
            Kind::File
        };
        Some((
            file.name().to_owned(),
            Listed::new(kind, file.size() as u64),
        ))
    })
}

/// Whether a line of `MLSD` names an entry that every `LIST` should show.
pub(super) fn is_visible_entry(line: &str) -> bool {
    line.split_once(' ').is_some_and(|(facts, name)| {
        let facts = facts.to_lowercase();
        !name.starts_with('.') && !facts.contains("type=cdir") && !facts.contains("type=pdir")
    })
}

/// Whether a line of `MLST` describes a symbolic link.
pub(super) fn is_link(line: &str) -> bool {
    let line = line.to_lowercase();
    line.contains("type=os.unix=slink") || line.contains("type=os.unix=symlink")
}

fn parse_unix(line: &str) -> Option<(String, Listed)> {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let (mut fields, mut rest) = (Vec::new(), line);
    // The number of owner columns varies, so the date marks the end.
    let size = loop {
        let (field, after) = rest.trim_start_matches(' ').split_once(' ')?;
        fields.push(field);
        rest = after;
        if let [_, _, _, .., size, month, _, _] = fields[..]
            && MONTHS.contains(&month)
            && let Ok(size) = size.parse()
        {
            break size;
        }
    };
    let (kind, bits) = fields[0].as_bytes().get(..10)?.split_first()?;
    let mode = bits.iter().fold(0, |mode, bit| {
        mode << 1 | u32::from(bit.is_ascii_lowercase())
    });
    let special = [2, 5, 8].iter().fold(0, |mode, &at| {
        mode << 1 | u32::from(b"sStT".contains(&bits[at]))
    });
    let (kind, (name, target)) = match kind {
        b'-' => (Kind::File, (rest, "")),
        b'd' => (Kind::Directory, (rest, "")),
        b'l' => (Kind::Symlink, split_link(rest, size)),
        _ => (Kind::Special, (rest, "")),
    };
    Some((
        name.to_owned(),
        Listed {
            kind,
            size,
            mode: Some(special << 9 | mode),
            target: target.to_owned(),
        },
    ))
}

/// Both halves may contain the arrow, but a link's size is the length of its target.
fn split_link(text: &str, size: u64) -> (&str, &str) {
    let mut splits = text
        .match_indices(" -> ")
        .map(|(at, arrow)| (&text[..at], &text[at + arrow.len()..]));
    splits
        .clone()
        .find(|(_, target)| target.len() as u64 == size)
        .or_else(|| splits.next())
        .unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_every_layout() {
        for (line, expected) in [
            (
                "-rw-r--r--    1 0  0   12 Feb 29 10:00  a -> b",
                (" a -> b", Kind::File, 12, Some(0o644)),
            ),
            (
                "drwxr-sr-T+ 2 May 4096 Jan  1  2020 1 May 2 3 x",
                ("1 May 2 3 x", Kind::Directory, 4096, Some(0o3754)),
            ),
            (
                "lrwxrwxrwx 1 a b 1 Jan 01 10:00 a -> b -> c",
                ("a -> b", Kind::Symlink, 1, Some(0o777)),
            ),
            (
                "prw------- 1 a b 0 Jan 01 10:00 fifo",
                ("fifo", Kind::Special, 0, Some(0o600)),
            ),
            (
                "04-08-14  03:09PM  403 read me.txt",
                ("read me.txt", Kind::File, 403, None),
            ),
        ] {
            let (name, listed) = parse(line).expect(line);
            assert_eq!((&*name, listed.kind, listed.size, listed.mode), expected);
        }
        assert_eq!(parse("total 8"), None);
    }
}
