//! Every `polyfs` command in a message, a fix, an alert or a help page must pass the real parser.
//!
//! A command is found between backticks, at the start of a text, or after a colon or a shell operator. It must be
//! complete, unless it ends in `...` or is one of the [`MENTIONS`].

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use polyfs_command_line::{Command, help, parse};
use polyfs_schema::host::Installation;
use polyfs_schema::volume::VolumeError;

use super::tests::all_remedies;
use super::{Advisor, Launcher};

/// Phrases that name a command without advising it.
const MENTIONS: &[&str] = &[
    "given to `polyfs node --data`",
    "permits `polyfs mount`",
    "only `polyfs mount` of",
    "SIGUSR2 to `polyfs mount`",
    "`polyfs mount` needs",
    "by `polyfs recover`",
    "`polyfs recover` rebuilt",
    "`polyfs recover` was",
    "`polyfs salvage` may",
    "kept for `polyfs salvage`",
    "another `polyfs {}` command",
    "`polyfs COMMAND --help`",
    "polyfs status lists them",
    "polyfs status, fsck and mount",
    "polyfs umount will not",
];

/// The beginnings of texts that only look like commands, or that are parts of one.
const NOT_COMMANDS: &[&str] = &[
    "polyfs backup 1 ",
    "polyfs briefcase 1 ",
    "polyfs console login v1",
    "polyfs disk cache ",
    "polyfs failed ",
    "polyfs token v1",
    "polyfs umount --lazy",
    "polyfs {}",
];

/// These hold no code of the product.
const SKIPPED_FOLDERS: &[&str] = &[
    "args",
    "examples",
    "harness",
    "jepsen",
    "sim-tests",
    "target",
    "xtask",
];

/// Samples for the placeholders that stand for subcommands or flags.
const SYNTAX_SAMPLES: &[(&str, &str)] = &[
    ("polyfs {} ", "polyfs docker "),
    ("{tool}", "docker"),
    ("{verb}", "start"),
    ("{flags}", "--replicas 3"),
    ("--{flag}", "--size"),
    ("--{option}={value}", "--size=1G"),
    ("--{option}", "--exclusive"),
];

/// A value for a placeholder, which follows the word `previous`.
fn sample(previous: &str) -> &'static str {
    match previous {
        "--replicas" => "3",
        "--size" | "--snapshot-limit" => "1G",
        "--listen" | "--waypoint" => "host:1",
        // Valid as a name, a path, a node and a backup.
        _ => "abcdef012345",
    }
}

/// Parses a command's words, with samples for `{name}` and `NAME`.
fn check_command(words: &[&str], may_be_partial: bool) -> Result<(), String> {
    let mut line = format!("polyfs {}", words.join(" "));
    for (placeholder, sample) in SYNTAX_SAMPLES {
        line = line.replace(placeholder, sample);
    }
    let (mut typed, mut previous) = (Vec::new(), "");
    for word in line.split_whitespace() {
        if word == "..." && !previous.starts_with("--") {
            continue;
        }
        let is_placeholder =
            word == "..." || word.contains('{') || word.starts_with(char::is_uppercase);
        typed.push(match is_placeholder {
            true if word.contains('@') => "db@monday".into(),
            true => sample(previous).into(),
            false => word.into(),
        });
        previous = word;
    }
    let may_be_partial = may_be_partial || words.last() == Some(&"...");
    match parse(typed).map(|it| it.command) {
        Ok(Command::Volume(command)) if !may_be_partial => {
            crate::volume::arguments::check(&command).map_err(|error| error.to_string())
        }
        Ok(_) => Ok(()),
        Err(error) if error.exit_code() == 0 => Ok(()),
        Err(error) => match error.kind() {
            ErrorKind::MissingRequiredArgument
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                if may_be_partial =>
            {
                Ok(())
            }
            kind => Err(format!("{kind:?}")),
        },
    }
}

/// The arguments of each call of `polyfs` in a shell command or a sentence.
fn calls(text: &str) -> Vec<Vec<&str>> {
    let steps = text.split(['&', ';', '|', '>', '\n']);
    let call = |step| {
        let words = Vec::from_iter(str::split_whitespace(step));
        let is_program = |at: &usize| match (&words[..*at], words[*at]) {
            ([] | ["sudo", ..] | [.., "--"], word) => {
                word == "{polyfs}" || word.rsplit('/').next() == Some("polyfs")
            }
            ([.., previous], word) => previous.ends_with(':') && word == "polyfs",
        };
        let start = (0..words.len()).find(is_program)?;
        Some(words[start + 1..].to_vec()).filter(|it| !it.is_empty())
    };
    steps.filter_map(call).collect()
}

#[derive(Default)]
struct Checker {
    commands: usize,
    failures: Vec<String>,
}

impl Checker {
    fn check(&mut self, source: &str, text: &str, may_be_partial: bool) {
        if NOT_COMMANDS.iter().any(|it| text.starts_with(it)) {
            return;
        }
        let text = (MENTIONS.iter()).fold(text.to_owned(), |text, it| text.replace(it, ""));
        for words in text.split('`').flat_map(calls) {
            self.commands += 1;
            if let Err(why) = check_command(&words, may_be_partial) {
                let command = words.join(" ");
                self.failures
                    .push(format!("{source}: polyfs {command}: {why}"));
            }
        }
    }

    /// `commands_min` shows that the search itself still works.
    fn finish(self, commands_min: usize) {
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
        assert!(self.commands >= commands_min, "{}", self.commands);
    }
}

/// The string literals of a file before its tests. A released text that a displayed one replaces is left out.
fn literals(source: &str) -> Vec<String> {
    let mut rest = source.split("mod tests {").next().unwrap_or_default();
    let mut found = Vec::new();
    while let Some(at) = rest.find(['"', '/', '\'']) {
        let (before, token) = rest.split_at(at);
        let length = if token.starts_with("//") {
            token.find('\n').unwrap_or(token.len())
        } else if let Some(quote) = ["'\"'", "'\\\"'"].iter().find(|it| token.starts_with(**it)) {
            quote.len()
        } else if let Some(body) = token.strip_prefix('"') {
            let mut is_escaped = false;
            let end = match before.ends_with("r#") {
                true => body.find("\"#"),
                false => body.find(|c| {
                    let is_end = c == '"' && !is_escaped;
                    is_escaped = c == '\\' && !is_escaped && !before.ends_with('r');
                    is_end
                }),
            };
            let (text, after) = body.split_at(end.expect("the file compiles"));
            if !after[1..].trim_start().starts_with("=> \"") {
                found.push(text.replace("\\\n", "").replace("\\n", "\n"));
            }
            text.len() + 2
        } else {
            1
        };
        rest = &token[length..];
    }
    found
}

fn product_sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for path in dir.read_dir().unwrap().map(|it| it.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || name.contains("tests") || SKIPPED_FOLDERS.contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            product_sources(&path, found);
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
}

#[test]
fn the_commands_in_all_messages_and_alerts_parse() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .unwrap();
    let (mut paths, mut checker) = (Vec::new(), Checker::default());
    product_sources(root, &mut paths);
    for path in paths {
        for text in literals(&std::fs::read_to_string(&path).unwrap()) {
            checker.check(&path.to_string_lossy(), &text, false);
        }
    }
    let alerts = std::fs::read_to_string(root.join("contrib/monitoring/alerts.yml")).unwrap();
    let alerts = alerts.replace("{{ ", "{").replace(" }}", "}");
    checker.check("alerts.yml", &alerts, false);
    checker.finish(300);
}

#[test]
fn the_commands_that_are_assembled_at_run_time_parse() {
    let (dir, mut checker) = (String::from("/d"), Checker::default());
    let kubernetes = Installation::Kubernetes {
        dir: dir.clone(),
        namespace: "fs".into(),
    };
    for (installation, launcher) in [
        (Installation::Native, Launcher::Unknown),
        (Installation::Native, Launcher::Units),
        (Installation::Native, Launcher::Operator),
        (Installation::Docker { dir }, Launcher::Unknown),
        (kubernetes, Launcher::Unknown),
    ] {
        let advisor = Advisor {
            launcher,
            ..Advisor::default()
        };
        for remedy in all_remedies() {
            let (advice, command) = advisor.fix(&remedy, Some(&(&installation).into()));
            checker.check(
                &format!("{remedy:?}"),
                &format!("{advice} `{command}`"),
                false,
            );
        }
    }
    // A refused `snapshot restore` names the snapshot.
    for source in ["db", "db@monday"] {
        let error = VolumeError::SharedData(source.into());
        checker.check("SharedData", &error.to_string(), false);
    }
    checker.finish(60);
}

/// The commands of a fix or a message that have no placeholder must parse as they are. One that takes the cluster's
/// waypoints needs them, and the secret.
pub(crate) fn assert_complete(text: &str) {
    for command in text.split('`').filter(|it| super::is_runnable(it)) {
        for words in calls(command) {
            let words = shlex::split(&words.join(" ")).expect("its quotes match");
            let parsed = |more: &[&str]| {
                let words = words.iter().map(String::as_str).chain(more.iter().copied());
                parse(
                    ["polyfs"]
                        .into_iter()
                        .chain(words)
                        .map(Into::into)
                        .collect(),
                )
            };
            if let Err(error) = parsed(&[]) {
                assert_eq!(error.exit_code(), 0, "{command}: {error}");
            } else if parsed(&["--waypoint", "other:1"]).is_ok() {
                let flags = ["--waypoint", "--secret-file"];
                assert!(flags.iter().all(|it| command.contains(it)), "{command}");
            }
        }
    }
}

/// For a machine without the units, whose command has named the cluster and its secret.
pub(crate) fn typed_flags(launcher: Launcher) -> Advisor {
    Advisor {
        launcher,
        waypoints: "w:1".into(),
        secret_flag: " --secret-file /secret",
        ..Advisor::default()
    }
}

#[test]
fn a_complete_command_has_all_that_it_needs_to_run() {
    for launcher in [Launcher::Unknown, Launcher::Units, Launcher::Operator] {
        for remedy in all_remedies() {
            let (advice, command) = typed_flags(launcher).fix(&remedy, None);
            assert_complete(&format!("{advice} `{command}`"));
        }
    }
}

/// A description may refer to a command by its name. The examples are string literals, and so must be complete.
#[test]
fn the_commands_in_descriptions_exist() {
    let (mut pending, mut checker) = (vec![help::command()], Checker::default());
    while let Some(command) = pending.pop() {
        let flags = command.get_arguments();
        let texts = flags.flat_map(|it| [it.get_help(), it.get_long_help()]);
        let texts = texts.chain([command.get_about(), command.get_long_about()]);
        for text in texts.flatten() {
            checker.check(command.get_name(), &text.to_string(), true);
        }
        pending.extend(command.get_subcommands().cloned());
    }
    checker.finish(10);
}

#[test]
fn wrong_commands_are_found() {
    for text in [
        "copy it with `polyfs volume copy db@monday --replicas N`",
        "change them with `polyfs volume set {name}`",
        "run `polyfs backup unpin` first",
        "run `sudo {dir}/polyfs docker restart`",
        "true && polyfs status --verbose",
        "start it: polyfs mounts DIR",
    ] {
        let mut checker = Checker::default();
        for literal in literals(&format!("// \"\nf('\"', \"{text}\");")) {
            checker.check("", &literal, false);
        }
        assert_eq!(checker.failures.len(), 1, "{text}");
    }
}
