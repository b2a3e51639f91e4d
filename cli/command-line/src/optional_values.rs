//! Joins a switch and its optional value, which clap would otherwise take for an operand such as a volume's name.

use std::ffi::OsString;

/// The flags whose value is optional and needs `=`.
const SWITCHES: [&str; 3] = ["--local", "--exclusive", "--notify"];
const WORDS: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "1", "0"];
/// These are also likely names, so they are values only where no operand is missing.
const LETTERS: [&str; 4] = ["t", "f", "y", "n"];

/// Rewrites `--local false` as `--local=false`.
pub(crate) fn join(mut words: Vec<OsString>, tree: fn() -> clap::Command) -> Vec<OsString> {
    let mut at = 0;
    while let [flag, value, ..] = &words[at..]
        && flag != "--"
    {
        let is_among = |all: &[&str]| all.iter().any(|it| value.eq_ignore_ascii_case(it));
        let is_complete = || tree().try_get_matches_from(&words[..=at]).is_ok();
        // `create --local 1` names a volume.
        let is_name = || {
            is_among(&["0", "1"]) && !is_complete() && tree().try_get_matches_from(&words).is_ok()
        };
        if SWITCHES.iter().any(|it| flag == it)
            && (is_among(&WORDS) && !is_name() || is_among(&LETTERS) && is_complete())
        {
            let value = words.remove(at + 1);
            words[at].push("=");
            words[at].push(value);
        }
        at += 1;
    }
    words
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Invocation;

    fn joined(line: &str) -> String {
        let words = format!("polyfs volume {line}");
        let words = join(
            words.split(' ').map(Into::into).collect(),
            Invocation::command,
        );
        words[2..].join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn a_value_never_becomes_a_name() {
        for value in WORDS.iter().chain(&LETTERS) {
            let line = format!("copy x --local {value}");
            assert_eq!(joined(&line), format!("copy x --local={value}"));
        }
        let both = joined("import --exclusive OFF --local 0 a dir");
        assert_eq!(both, "import --exclusive=OFF --local=0 a dir");
        for line in [
            "copy x --local new",
            "copy --local t new",
            "clone a --exclusive n",
            "create --exclusive 1",
            "create --local -- 0",
            "create -- --local 0",
        ] {
            assert_eq!(joined(line), line);
        }
    }

    /// A flag that takes the next word as its value fails if that is an operand, and so needs no rewriting.
    #[test]
    fn every_flag_whose_value_needs_an_equals_sign_is_covered() {
        let mut commands = vec![Invocation::command()];
        while let Some(command) = commands.pop() {
            for flag in command.get_arguments() {
                let long = format!("--{}", flag.get_long().unwrap_or_default());
                assert_eq!(
                    flag.is_require_equals_set(),
                    SWITCHES.contains(&&*long) && flag.get_action().takes_values(),
                    "{long}"
                );
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
