//! Makes names and paths safe to print.
//!
//! A file name may hold any byte but `/` and NUL. Printed as it is, it can forge a log line or control a terminal.

use alloc::string::String;
use core::fmt::{self, Write as _};

/// A name that is displayed with its control characters escaped; see [`escaped`].
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(&'a [u8]);

/// Displays `name` on one line: a newline as `\n`, ESC as `\x1b`, invalid UTF-8 as `\xff`, and other control characters as
/// `\u{202e}`. Backslashes are kept, so escaping twice changes nothing.
pub fn escaped(name: &(impl AsRef<[u8]> + ?Sized)) -> Escaped<'_> {
    Escaped(name.as_ref())
}

/// `text` as one word of a shell command. Every path or free-form name in advice goes through this.
pub fn quoted(text: impl fmt::Display) -> String {
    let text = alloc::format!("{text}");
    let word = shlex::Quoter::new().allow_nul(true).quote(&text);
    word.expect("only a NUL byte is refused").into()
}

/// Whether `c` is a control character, a line separator, or changes the direction of the text around it.
#[must_use]
pub fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c {
                    '\n' | '\r' | '\t' => write!(f, "{}", c.escape_default())?,
                    c if c.is_ascii_control() => write!(f, "\\x{:02x}", u32::from(c))?,
                    c if needs_escape(c) => write!(f, "{}", c.escape_unicode())?,
                    c => f.write_char(c)?,
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    #[test]
    fn only_control_characters_and_invalid_bytes_are_escaped() {
        for (name, shown) in [
            ("Größe 日本 'a'".as_bytes(), "Größe 日本 'a'"),
            (b"a\nb\r\tc", r"a\nb\r\tc"),
            (b"\x1b[2J\x00\x7f", r"\x1b[2J\x00\x7f"),
            (b"caf\xe9\xff", r"caf\xe9\xff"),
            ("\u{9b}\u{202e}".as_bytes(), r"\u{9b}\u{202e}"),
        ] {
            assert_eq!(escaped(name).to_string(), shown);
            assert_eq!(escaped(shown).to_string(), shown);
        }
    }

    #[test]
    fn a_shell_reads_a_quoted_text_as_one_word() {
        assert_eq!(quoted("/mnt/a-b_c.d:7@e"), "/mnt/a-b_c.d:7@e");
        assert_eq!(quoted("/a b/$(id)"), "'/a b/$(id)'");
        for text in ["", "it's `id` $HOME", "a\\b\"", "~/*;#", "Größe\n"] {
            assert_eq!(shlex::split(&quoted(text)).unwrap(), [text]);
        }
    }
}
