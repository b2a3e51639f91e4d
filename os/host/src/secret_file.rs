//! The syntax of the files with secrets, disk keys and tokens, as editors and shells save them.

use zeroize::Zeroizing;

/// The text of a file: UTF-8, or UTF-16 with a byte order mark, which is what PowerShell's `>` writes.
///
/// # Errors
/// The cause and the fix, if it is neither.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, &'static str> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = Zeroizing::new(text.into_owned());
    match is_malformed {
        true => Err("it is not text in UTF-8 or UTF-16, or mixes both; save it again as UTF-8"),
        false => Ok(text),
    }
}

/// The values of the lines that are neither blank nor comments.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.split(['\r', '\n'])
        .map(value_of)
        .filter(|line| !line.is_empty())
}

/// A line without its comment, its padding, and a `NAME=` before a generated secret or token.
fn value_of(line: &str) -> &str {
    let is_padding = |c: char| {
        c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\'' | '\u{2018}'..='\u{201f}')
    };
    let line = line.trim_matches(is_padding);
    let mut hashes = line.match_indices('#').map(|(at, _)| &line[..at]);
    let uncommented =
        hashes.find(|before| before.is_empty() || before.ends_with(char::is_whitespace));
    let line = uncommented.unwrap_or(line).trim_matches(is_padding);
    let assigned = line
        .split_once('=')
        .map(|(_, value)| value.trim_matches(is_padding));
    assigned
        .filter(|value| value.starts_with("polyfs-"))
        .unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_lines() {
        let text = "\u{feff}# Z\u{fc}rich\r\nnew # since May\r\n'old'\r\n";
        for saved in [
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            Vec::from(text),
        ] {
            assert_eq!(
                Vec::from_iter(lines(&decode(&saved).unwrap())),
                ["new", "old"]
            );
        }
    }

    #[test]
    fn malformed_text_is_refused_with_its_cause() {
        for saved in [&b"Z\xfcrich"[..], b"\xff\xfea\0\n", b"\xff\xfe\0\xd8"] {
            assert!(decode(saved).unwrap_err().contains("UTF-8 or UTF-16"));
        }
    }
}
