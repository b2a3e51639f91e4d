//! Asks the user to confirm a risky command.

use std::io::{self, BufRead, IsTerminal as _, Write};

use polyfs_schema::escape::escaped;

/// The outcome of [`confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    Yes,
    /// Any answer but `y` or `yes`, or the end of input.
    No,
    /// The question was not asked, because stdin or stderr is not a terminal.
    NoTerminal,
}

/// Prints `question` to stderr and reads the answer from stdin.
pub(crate) fn confirm(question: &str) -> anyhow::Result<Confirmation> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(Confirmation::NoTerminal);
    }
    Ok(ask(question, io::stdin().lock(), io::stderr())?)
}

fn ask(
    question: &str,
    mut input: impl BufRead,
    mut output: impl Write,
) -> io::Result<Confirmation> {
    write!(output, "{} [y/N] ", escaped(question))?;
    output.flush()?;
    let mut answer = Vec::new();
    input.read_until(b'\n', &mut answer)?;
    Ok(match answer.to_ascii_lowercase().trim_ascii() {
        b"y" | b"yes" => Confirmation::Yes,
        _ => Confirmation::No,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        let answer = |typed: &[u8]| ask("Continue?", typed, io::sink()).unwrap();
        for typed in [&b"y\n"[..], b" YES\r\n"] {
            assert_eq!(answer(typed), Confirmation::Yes);
        }
        for typed in [&b""[..], b"\ny\n", b"n\n", b"yikes\n", b"\xff\n"] {
            assert_eq!(answer(typed), Confirmation::No);
        }
    }
}
