//! Reads the passphrase of a briefcase or of backups from a file or the terminal.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read};
use std::path::Path;

use anyhow::{Context as _, ensure};
use polyfs_cli_support::output;
use polyfs_mount::background;

const BYTES_MAX: usize = 1024;

/// Reads a passphrase from `file`, or else asks for it.
pub(crate) fn obtain(file: Option<&Path>) -> anyhow::Result<String> {
    match file {
        _ if background::is_child() => first_line(io::stdin()),
        Some(file) => read(file).with_context(|| format!("the passphrase file {}", file.display())),
        None => prompt("Passphrase: "),
    }
}

/// Asks again for a new passphrase that did not come from a file.
pub(crate) fn confirm(file: Option<&Path>, passphrase: &str) -> anyhow::Result<()> {
    ensure!(
        file.is_some() || prompt("Repeat the passphrase: ")? == passphrase,
        "the passphrases differ"
    );
    Ok(())
}

/// A new passphrase. A prompt asks twice.
pub(crate) fn choose(file: Option<&Path>) -> anyhow::Result<String> {
    let passphrase = obtain(file)?;
    confirm(file, &passphrase).map(|()| passphrase)
}

/// The passphrase that replaces another.
pub(crate) fn replacement(file: Option<&Path>) -> anyhow::Result<String> {
    let passphrase = match file {
        Some(_) => obtain(file)?,
        None if io::stdin().is_terminal() => prompt("New passphrase: ")?,
        None => {
            let text = "there is no terminal to ask for the new passphrase; use --new-passphrase-file FILE";
            return Err(output::usage(text));
        }
    };
    confirm(file, &passphrase).map(|()| passphrase)
}

fn prompt(text: &str) -> anyhow::Result<String> {
    if !io::stdin().is_terminal() {
        return Err(output::usage(
            "there is no terminal to ask for the passphrase; use --passphrase-file FILE",
        ));
    }
    let typed = rpassword::prompt_password(text)
        .context("cannot ask for the passphrase (use --passphrase-file FILE)")?;
    first_line(typed.as_bytes())
}

fn read(file: &Path) -> anyhow::Result<String> {
    if file == Path::new("-") {
        return first_line(io::stdin());
    }
    first_line(File::open(file)?)
}

/// Drops the line ending and byte order mark, so that a file means the same as typing.
fn first_line(source: impl Read) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    BufReader::new(source.take(BYTES_MAX as u64 + 1)).read_until(b'\n', &mut bytes)?;
    ensure!(
        bytes.len() <= BYTES_MAX,
        "the passphrase is longer than {BYTES_MAX} bytes"
    );
    let text = str::from_utf8(&bytes)
        .ok()
        .filter(|text| !text.contains('\0'))
        .context("the passphrase is not UTF-8 text")?;
    let line = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n']);
    ensure!(!line.trim().is_empty(), "the passphrase is empty");
    Ok(line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_editor_does_not_change_the_passphrase() {
        for file in ["a b ", "a b \n", "\u{feff}a b \r\n", "a b \nnotes"] {
            assert_eq!(first_line(file.as_bytes()).unwrap(), "a b ");
        }
        for file in [&b""[..], b" \n", b"\xff\xfea\0", b"a\0b\0", &[b'a'; 2000]] {
            assert!(first_line(file).is_err());
        }
    }
}
