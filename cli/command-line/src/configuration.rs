//! Translates a configuration file into flags. The file is a TOML table whose keys are the names of flags.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context as _, bail};
use clap::Arg;

use crate::{backup_flags, data_options, output_format};

/// Far above any real configuration. It bounds the read of an endless file such as `/dev/zero`.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The text of a file that can be read only once, such as a pipe.
pub static PIPED: OnceLock<String> = OnceLock::new();
/// Passes [`PIPED`] on to a mount's workers.
pub const PIPED_VARIABLE: &str = "POLYFS_PIPED_CONFIG";

/// The flags in `text`, the content of `file`, that `typed` does not have.
pub fn flags_of_text(
    file: &Path,
    text: &str,
    command: &clap::Command,
    typed: &[OsString],
) -> anyhow::Result<Vec<OsString>> {
    let table: toml::Table = text.parse().map_err(|it| syntax_error(file, text, &it))?;
    let selected = selected_command(command, typed);
    let mut flags = Vec::new();
    for (key, value) in &table {
        let key = &key.replace('_', "-");
        // Global flags, and those of the selected subcommand.
        let here = find_flag(command, key).or_else(|| find_flag(selected, key));
        let anywhere = here
            .clone()
            .or_else(|| find_flag_in_subcommands(command, key));
        let argument = match anywhere {
            Some(argument) if key != "config" => argument,
            _ => bail!(
                "{} sets the unknown key {key:?}; see polyfs --help",
                place_of_key(file, text, key)
            ),
        };
        let wrong = || {
            format!(
                "{} has an invalid value for {key}",
                place_of_key(file, text, key)
            )
        };
        let values = match value {
            toml::Value::Array(items) if key == "data" && !items.is_empty() => items.as_slice(),
            toml::Value::Array(items) if key == backup_flags::EXCLUDE => items.as_slice(),
            _ => std::slice::from_ref(value),
        };
        let generated = values
            .iter()
            .filter_map(|value| flag(&argument, key, value).transpose());
        let generated = generated
            .collect::<anyhow::Result<Vec<_>>>()
            .with_context(wrong)?;
        // `polyfs doctor` checks one directory, and must accept a node's file.
        let limit = if selected.get_name() == "doctor" {
            1
        } else {
            usize::MAX
        };
        let is_overridden = match key.as_str() {
            "data" | data_options::LIST => {
                is_typed(typed, "data") || is_typed(typed, data_options::LIST)
            }
            _ => is_typed(typed, key),
        };
        // One file may serve several commands: flags of the others are not for this one.
        if here.is_some() && !is_overridden {
            flags.extend(generated.into_iter().take(limit));
        }
    }
    Ok(flags)
}

/// The number, from 1, of the line with the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|it| *it == b'\n').count() + 1
}

/// The file, and the line that sets `key` if there is one.
pub(crate) fn place_of_key(file: &Path, text: &str, key: &str) -> String {
    let table = toml::de::DeTable::parse(text);
    let mut keys = table.iter().flat_map(|it| it.get_ref().keys());
    match keys.find(|it| it.get_ref().replace('_', "-") == key) {
        Some(it) => format!(
            "{}, line {}",
            file.display(),
            line_at(text, it.span().start)
        ),
        None => file.display().to_string(),
    }
}

/// One line with the parser's cause, and the fix for the usual ones.
fn syntax_error(file: &Path, text: &str, error: &toml::de::Error) -> anyhow::Error {
    let number = line_at(text, error.span().map_or(0, |it| it.start));
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let value = line.split_once('=').map(|(_, it)| it.trim());
    let is_bare =
        |it: &str| !it.contains(['"', '\'']) && format!("a = {it}").parse::<toml::Table>().is_err();
    // A no-break space, as copied from a web page, is invisible.
    let hint = match line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        true => "; it has a non-ASCII space, so retype it",
        false if value.is_some_and(is_bare) => {
            "; text and values with units need quotes: capacity = \"10G\""
        }
        false => "",
    };
    let (file, cause) = (file.display(), error.message().trim_end());
    anyhow::anyhow!("{file}, line {number} is not TOML: {cause}{hint}")
}

/// The innermost subcommand that the command line selects.
fn selected_command<'c>(command: &'c clap::Command, typed: &[OsString]) -> &'c clap::Command {
    let (mut selected, mut words) = (command, before_operands(typed));
    while let Some(word) = words.next() {
        let key = word.to_str().and_then(|it| it.strip_prefix("--"));
        let global = key.and_then(|key| find_flag(command, key));
        if global.is_some_and(|it| it.get_action().takes_values()) {
            // The value in `--log trace` is no command.
            words.next();
        } else if let Some(inner) = selected.find_subcommand(word) {
            selected = inner;
        }
    }
    selected
}

/// After `--` nothing is a flag.
pub fn before_operands(typed: &[OsString]) -> impl Iterator<Item = &OsString> {
    typed.iter().take_while(|word| *word != "--")
}

fn find_flag(command: &clap::Command, key: &str) -> Option<Arg> {
    // In a file, `wait`, `timeout` and `notify` belong to `polyfs mount`, and `all` belongs to the listings.
    if matches!(
        (command.get_name(), key),
        ("drain" | "ok-to-stop", "wait")
            | ("restore", "all")
            | ("create" | "clone" | "import" | "set", "timeout" | "notify")
    ) {
        return None;
    }
    let mut arguments = command.get_arguments();
    let found = arguments.find(|argument| argument.get_long() == Some(key));
    found.filter(|it| !output_format::is_json_flag(it)).cloned()
}

fn find_flag_in_subcommands(command: &clap::Command, key: &str) -> Option<Arg> {
    let mut commands = command.get_subcommands();
    commands.find_map(|command| {
        find_flag(command, key).or_else(|| find_flag_in_subcommands(command, key))
    })
}

pub(crate) fn read(file: &Path) -> anyhow::Result<String> {
    if let Ok(text) = std::env::var(PIPED_VARIABLE) {
        return Ok(text);
    }
    let context = || format!("cannot read the configuration file {}", file.display());
    let mut text = String::new();
    let opened = File::open(file).with_context(context)?;
    if opened.metadata().with_context(context)?.is_dir() {
        bail!("the configuration file {} is a directory", file.display());
    }
    let mut limited = opened.take(FILE_BYTES_MAX + 1);
    let read = limited.read_to_string(&mut text);
    if limited.limit() == 0 {
        bail!(
            "the configuration file {} is larger than 1 MiB; check the path",
            file.display()
        );
    }
    read.with_context(context)?;
    if !file.is_file() {
        PIPED.get_or_init(|| text.clone());
    }
    Ok(text)
}

fn is_typed(typed: &[OsString], key: &str) -> bool {
    let flag = format!("--{key}");
    let with_value = format!("--{key}=");
    before_operands(typed)
        .filter_map(|word| word.to_str())
        .any(|word| word == flag || word.starts_with(&with_value))
}

/// The flag that a value stands for, if any.
fn flag(argument: &Arg, key: &str, value: &toml::Value) -> anyhow::Result<Option<OsString>> {
    let takes_value = argument.get_action().takes_values();
    let value_is_optional = argument
        .get_num_args()
        .is_some_and(|count| count.min_values() == 0);
    let text = match value {
        toml::Value::Boolean(set) if !takes_value || value_is_optional => {
            return Ok(set.then(|| format!("--{key}").into()));
        }
        _ if !takes_value => bail!("it must be true or false"),
        toml::Value::String(text) => text.clone(),
        toml::Value::Integer(number) => number.to_string(),
        toml::Value::Array(items) if items.is_empty() => bail!("the list is empty"),
        toml::Value::Array(items) if argument.get_value_delimiter().is_some() => {
            let texts = items.iter().map(|item| item.as_str().map(str::to_owned));
            let texts: Option<Vec<String>> = texts.collect();
            texts.context("it must be a list of strings")?.join(",")
        }
        _ if argument.get_value_delimiter().is_some() => {
            bail!("it must be a string or a list of strings")
        }
        toml::Value::Float(number) => {
            bail!("put the value in quotes, with its unit if it has one: {key} = \"{number}\"")
        }
        _ => bail!("it must be a string or a number"),
    };
    Ok(Some(format!("--{key}={text}").into()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Invocation;

    fn flags(content: &[u8], typed: &[&str]) -> Result<Vec<OsString>, String> {
        let (file, text) = (Path::new("f"), str::from_utf8(content).unwrap());
        let typed: Vec<OsString> = typed.iter().map(Into::into).collect();
        let flags = flags_of_text(file, text, &Invocation::command(), &typed);
        flags.map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn an_error_names_its_line_and_only_its_own_cause() {
        for (line, cause, needs_quotes) in [
            ("expect = 2", "duplicate key", false),
            ("zone = 'a", "string", false),
            ("zone = a", "need quotes", true),
            ("dta = 1", "unknown key", false),
            ("join_only = 1", "true or false", false),
        ] {
            let text = format!("expect = 1\n\n{line}\n# end\n");
            let error = flags(text.as_bytes(), &["polyfs", "node"]).unwrap_err();
            assert!(
                error.starts_with("f, line 3 ") && error.contains(cause),
                "{error}"
            );
            assert_eq!(error.contains("need quotes"), needs_quotes, "{error}");
        }
    }

    #[test]
    fn a_byte_order_mark_crlf_and_spaces_are_accepted() {
        let text = "\u{feff} capacity\t=  '1.5T' \r\n\r\njoin_only=true\r\n";
        let generated = flags(text.as_bytes(), &["polyfs", "node"]).unwrap();
        assert_eq!(generated, ["--capacity=1.5T", "--join-only"]);
    }

    #[test]
    fn values_of_the_wrong_kind_are_refused_by_name() {
        let node = ["polyfs", "node"];
        for (line, word) in [
            ("data = false", "data"),
            ("data = true", "data"),
            ("data = 1.5", "data"),
            ("data = []", "data"),
            ("data = [true]", "data"),
            ("zone = [\"a\"]", "zone"),
            ("join-only = \"yes\"", "join-only"),
            ("join-only = 1", "join-only"),
            ("waypoint = [1]", "waypoint"),
            ("waypoint = true", "waypoint"),
            ("dta = \"x\"", "dta"),
            ("config = \"other\"", "config"),
            ("[node]\ndata = \"x\"", "node"),
            ("data", "TOML"),
            ("capacity = 10G", "need quotes"),
            ("expect =\u{a0}3", "has a non-ASCII space"),
            // The flags of other commands are validated too.
            ("daemon = \"no\"", "daemon"),
        ] {
            let error = flags(line.as_bytes(), &node).expect_err(line);
            assert!(error.contains(word), "{line}: {error}");
        }
        let good = "data = \"/d\"\njoin-only = true\nwaypoint = [\"a:1\", \"b:2\"]\ndaemon = true\nexpect = 3\n";
        let generated = flags(good.as_bytes(), &node).expect("all are right");
        let wanted = [
            "--data=/d",
            "--expect=3",
            "--join-only",
            "--waypoint=a:1,b:2",
        ];
        assert_eq!(generated, wanted.map(OsString::from));
    }

    #[test]
    fn a_list_of_data_directories_yields_to_the_command_line() {
        let generated = |typed: &[&str]| flags(b"data = ['a,b', 'c']", typed).unwrap();
        assert_eq!(generated(&["polyfs", "node"]), ["--data=a,b", "--data=c"]);
        assert_eq!(generated(&["polyfs", "doctor"]), ["--data=a,b"]);
        assert!(generated(&["polyfs", "node", "--data-list=d"]).is_empty());
    }

    #[test]
    fn json_in_a_file_does_not_apply_to_the_offline_commands() {
        let generated =
            |line: &str| flags(b"json = true", &Vec::from_iter(line.split(' '))).unwrap();
        for line in [
            "polyfs recover",
            "polyfs salvage",
            "polyfs briefcase verify",
        ] {
            assert!(generated(line).is_empty(), "{line}");
        }
        for line in [
            "polyfs status",
            "polyfs backup verify",
            "polyfs briefcase sync",
        ] {
            assert_eq!(generated(line), ["--json"], "{line}");
        }
    }

    #[test]
    fn a_file_lists_exclusions_but_never_restores_all_volumes() {
        let generated = |command| {
            flags(
                b"all = true\nexclude = ['a,b', 'c']",
                &["polyfs", "backup", command],
            )
            .unwrap()
        };
        assert_eq!(generated("create"), ["--exclude=a,b", "--exclude=c"]);
        assert!(generated("restore").is_empty());
    }

    #[test]
    fn binary_and_endless_files_are_refused() {
        let endless = read(Path::new("/dev/zero"));
        assert!(
            endless
                .expect_err("too large")
                .to_string()
                .contains("1 MiB")
        );
        let file = std::env::temp_dir().join(format!("polyfs-config-{}", std::process::id()));
        std::fs::write(&file, b"\xff\xfe\x00").expect("a file for the test");
        assert!(read(&file).is_err() && read(Path::new("/")).is_err());
        std::fs::remove_file(&file).expect("the test's own file");
    }

    #[test]
    fn the_value_of_a_global_flag_selects_no_command() {
        let typed = ["polyfs", "--log", "trace", "--allow-plaintext", "node"];
        assert_eq!(flags(b"zone = 'rack'", &typed).unwrap(), ["--zone=rack"]);
    }
}
