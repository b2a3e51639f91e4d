//! The command of `polyfs watch --exec`. A path reaches it as an argument and in the environment, never as shell text.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};

use polyfs_cli_support::output::{notice, usage};

use super::report::Report;

/// The word that stands for the path.
const PLACEHOLDER: &str = "{}";
/// A command with any of these needs a shell.
const SHELL_SYNTAX: &str = "|&;<>()$`\\*?[#!\n";
/// So does one that starts with any of these.
const SHELL_BUILTINS: [&str; 5] = [":", ".", "eval", "exec", "exit"];

/// A program and its arguments, among them the placeholder.
pub(super) struct Hook(Vec<String>);

impl Hook {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let with_path = format!(r#"{text} "$1""#);
        let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
        let Some(program) = words.first().filter(|it| **it != PLACEHOLDER) else {
            return Err(usage("--exec needs a command"));
        };
        if text.contains(|c| SHELL_SYNTAX.contains(c))
            || program.contains('=')
            || SHELL_BUILTINS.contains(program)
        {
            if text.contains(PLACEHOLDER) && !text.contains('$') {
                notice(
                    r#"warning: {} is not replaced in a command with shell syntax; the path is in "$1""#,
                );
            }
            words = vec!["/bin/sh", "-c", text, "polyfs-watch"];
        } else if text.contains(['"', '\'', '~']) {
            if text.contains(PLACEHOLDER) {
                return Err(usage(
                    r#"--exec cannot combine {} with quotes or ~; write "$1" for the path"#,
                ));
            }
            words = vec!["/bin/sh", "-c", &with_path, "polyfs-watch"];
        } else if words
            .iter()
            .any(|it| *it != PLACEHOLDER && it.contains(PLACEHOLDER))
        {
            return Err(usage(
                r#"--exec replaces {} only as a whole word; write "$1", as in --exec 'ls "/mnt/$1"'"#,
            ));
        }
        if !words.contains(&PLACEHOLDER) {
            words.push(PLACEHOLDER);
        }
        Ok(Self(words.into_iter().map(String::from).collect()))
    }

    pub(super) fn program(&self) -> &str {
        &self.0[0]
    }

    pub(super) fn command(&self, report: Report<'_>) -> Command {
        // A name must not be taken for an option.
        let prefix: &[u8] = if report.path().starts_with(b"-") {
            b"./"
        } else {
            b""
        };
        let path = [prefix, report.path()].concat();
        let path = OsStr::from_bytes(&path);
        let mut command = Command::new(self.program());
        command
            .args(self.0[1..].iter().map(|it| {
                if it == PLACEHOLDER {
                    path
                } else {
                    OsStr::new(it)
                }
            }))
            .env("POLYFS_PATH", path)
            .env("POLYFS_EVENT", report.event())
            .env("POLYFS_TYPE", report.file_type())
            .stdin(Stdio::null());
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_change_feed::{Event, EventKind};
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::place::Ino;
    use polyfs_schema::time::Timestamp;

    #[test]
    fn a_name_arrives_unchanged_in_every_form_of_command() {
        let event = Event {
            kind: EventKind::Created,
            path: b"-$(echo a); `echo b` '\"\n\xff *".to_vec(),
            file_kind: FileKind::Regular,
            ino: Ino(1),
            time: Timestamp::default(),
        };
        for text in [
            "printf %s",
            "printf '%s'",
            "printf %s%.0s {} x",
            r#"printf %s "$1";"#,
            r#"printf %s "$POLYFS_PATH""#,
        ] {
            let output = Hook::parse(text)
                .unwrap()
                .command(Report::Change(&event))
                .output()
                .unwrap();
            assert_eq!(output.stdout, [b"./", &event.path[..]].concat(), "{text}");
            assert!(output.status.success(), "{text}");
        }
        assert!(Hook::parse(" ").is_err() && Hook::parse("{}").is_err());
        assert!(Hook::parse("ls /mnt/{}").is_err());
    }
}
