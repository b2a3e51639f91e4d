//! Combines the command line, the configuration file and the packaged units' settings, in that order of precedence.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};

use crate::installed::Installed;
use crate::{Command, Invocation, Node, configuration, help, optional_values};

/// Parses the command line, with the configuration file's flags added.
pub fn parse(typed: Vec<OsString>) -> Result<Invocation, clap::Error> {
    parse_on_host(typed, None)
}

/// Like [`parse`], with the installed settings below all others.
pub fn parse_on_host(
    typed: Vec<OsString>,
    installed: Option<&Installed>,
) -> Result<Invocation, clap::Error> {
    with_file(typed, Invocation::command, &|words| {
        parse_flags(help::command(), words, installed)
    })
}

/// Calls `parse` with the typed words, and the flags that the configuration file adds to the commands of `tree`.
pub fn with_file<T>(
    typed: Vec<OsString>,
    tree: fn() -> clap::Command,
    parse: &impl Fn(&[OsString]) -> Result<T, clap::Error>,
) -> Result<T, clap::Error> {
    let typed = optional_values::join(typed, tree);
    let invocation = parse(&typed);
    // The file may supply a required argument.
    if let Err(error) = &invocation
        && error.kind() != ErrorKind::MissingRequiredArgument
    {
        return invocation;
    }
    let Some(file) = file_of(tree(), &typed) else {
        return invocation;
    };
    let invalid = |error| tree().error(ErrorKind::InvalidValue, format!("{error:#}\n"));
    let text = configuration::read(&file).map_err(invalid)?;
    let flags = configuration::flags_of_text(&file, &text, &tree(), &typed).map_err(invalid)?;
    let (mut all, end) = (
        typed.clone(),
        configuration::before_operands(&typed).count(),
    );
    all.splice(end..end, flags);
    // The command line is valid, so any error comes from the file.
    parse(&all).map_err(|error| match error.kind() {
        ErrorKind::MissingRequiredArgument => error,
        kind => {
            // Such as `--listen <ADDR>`.
            let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
            let key = flag.iter().flat_map(|it| it.split([' ', '=', '['])).next();
            let key = key.unwrap_or_default().trim_start_matches('-');
            let place = configuration::place_of_key(&file, &text, key);
            let cause = error.render().to_string();
            let cause = cause.trim_start_matches("error: ");
            clap::Error::raw(kind, format!("in {place}: {cause}"))
        }
    })
}

/// Parses a command line without reading its configuration file.
fn parse_flags(
    mut root: clap::Command,
    words: &[OsString],
    installed: Option<&Installed>,
) -> Result<Invocation, clap::Error> {
    let matches = root.try_get_matches_from_mut(words)?;
    let (command, own) = selected(&root, &matches);
    let added = installed.map_or_else(Vec::new, |it| it.missing_flags(command, own));
    if !added.is_empty() {
        let (flags, operands) = words.split_at(configuration::before_operands(words).count());
        return parse_flags(root, &[flags, &added, operands].concat(), None);
    }
    // Show the usage of the selected command, as clap's own errors do.
    let invocation = Invocation::from_arg_matches(&matches);
    let mut invocation = invocation.map_err(|error| error.format(&mut command.clone()))?;
    // In every other conflict, the secret wins.
    if own.value_source("no_secret") == Some(ValueSource::CommandLine)
        && own.value_source("secret_file") == Some(ValueSource::EnvVariable)
    {
        invocation.credentials.secret_file = None;
    }
    if let Command::Node(Node::Run(node)) = &mut invocation.command {
        node.listen_where_advertised();
    }
    Ok(invocation)
}

/// The innermost subcommand, and its matches.
pub fn selected<'a>(
    command: &'a clap::Command,
    matches: &'a ArgMatches,
) -> (&'a clap::Command, &'a ArgMatches) {
    match matches.subcommand() {
        Some((name, inner)) => selected(command.find_subcommand(name).unwrap_or(command), inner),
        None => (command, matches),
    }
}

/// The value of `--config`, even if the rest of the command line is incomplete.
fn file_of(tree: clap::Command, typed: &[OsString]) -> Option<PathBuf> {
    let lenient = tree.ignore_errors(true);
    let matches = lenient.try_get_matches_from(typed).ok()?;
    let mut levels = std::iter::successors(Some(&matches), |at| Some(at.subcommand()?.1));
    levels.find_map(|at: &ArgMatches| at.get_one::<PathBuf>("config").cloned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeCommand, parsed};

    fn parse_words(words: &[&str]) -> Result<Invocation, clap::Error> {
        parse(words.iter().map(Into::into).collect())
    }

    #[test]
    fn the_commands_are_well_formed() {
        Invocation::command().debug_assert();
    }

    #[test]
    fn a_missing_mountpoint_is_a_usage_error() {
        let error = parse_words(&["polyfs", "up"]).expect_err("no mountpoint");
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn an_invalid_value_is_a_usage_error_that_names_the_flag() {
        let node = [
            "polyfs",
            "node",
            "--data",
            "/d",
            "--listen",
            "10.0.0.1:7791",
        ];
        for (flag, value) in [
            ("--advertise", "foo:"),
            ("--advertise", "foo:0"),
            ("--advertise", "0.0.0.0:7791"),
            ("--waypoint", ""),
            ("--waypoint", "7790"),
            ("--waypoint", "w1:7790,"),
            ("--zone", "a\tb"),
            ("--capacity", "0"),
            ("--capacity", "9999999EB"),
            ("--expect", "0"),
            ("--max-feature-level", "9"),
        ] {
            let mut words = node.to_vec();
            words.extend([flag, value]);
            let error = parse_words(&words).expect_err(flag);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(flag), "{flag} {value}: {error}");
        }
        let listen = ["polyfs", "node", "--data", "/d", "--listen", "7791"];
        let error = parse_words(&listen).expect_err("no host");
        assert!(error.to_string().contains("--listen"), "{error}");
    }

    #[test]
    fn node_admin_commands_need_no_run_flags() {
        for id in ["n3", "3"] {
            let words = [
                "polyfs",
                "node",
                "drain",
                id,
                "--force",
                "--waypoint",
                "w:1",
            ];
            let Command::Node(node) = parse_words(&words).expect("well formed").command else {
                panic!("node was asked for")
            };
            let Node::Admin(NodeCommand::Drain(drain)) = node else {
                panic!("drain was asked for")
            };
            assert!(drain.force && drain.of.id == id);
            assert_eq!(drain.of.common.cluster.waypoint, ["w:1"]);
        }
        for (wrong, named) in [
            (&["polyfs", "node"][..], "--data"),
            (&["polyfs", "node", "remove"], "<ID>"),
            (&["polyfs", "node", "remove", "a:b"], "n3"),
            (&["polyfs", "node", "--data", "/d", "drain", "3"], "drain"),
        ] {
            let error = parse_words(wrong).expect_err(named);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    /// As `POLYFS_WAYPOINT` does; but a test can't set a variable, so one that is always there stands in.
    #[test]
    fn a_run_flag_in_the_environment_does_not_affect_admin_commands() {
        let from_path = |node: clap::Command| node.mut_arg("mount", |flag| flag.env("PATH"));
        let command = Invocation::command().mut_subcommand("node", from_path);
        let matches = command.try_get_matches_from(["polyfs", "node", "drain", "3"]);
        let invocation = Invocation::from_arg_matches(&matches.expect("well formed"));
        let command = invocation.expect("nothing is missing").command;
        assert!(matches!(command, Command::Node(Node::Admin(_))));
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let dir = std::env::temp_dir().join(format!("polyfs-args-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory for the test");
        let file = dir.join("polyfs.toml");
        std::fs::write(&file, "data = \"/from/file\"\nlog = \"debug\"\n").expect("a file");
        let file = file.to_str().expect("a plain path");
        let typed = ["polyfs", "up", "/mnt", "--config", file, "--data", "/typed"];
        let invocation = parse_words(&typed).expect("well formed");
        assert_eq!(invocation.log.as_deref(), Some("debug"));
        let Command::Up(up) = invocation.command else {
            panic!("up was asked for")
        };
        assert_eq!(up.data, Some(PathBuf::from("/typed")));
        std::fs::write(dir.join("polyfs.toml"), "dta = 1\n").expect("a file");
        let error = parse_words(&typed).expect_err("an unknown key");
        assert!(error.to_string().contains("dta"), "{error}");
        std::fs::remove_dir_all(dir).expect("the test's own directory");
    }

    #[test]
    fn the_file_can_supply_required_arguments() {
        let dir = std::env::temp_dir().join(format!("polyfs-args-all-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory for the test");
        let file = dir.join("node.toml");
        std::fs::write(&file, "data = \"/d\"\nlisten = \"10.0.0.1:7791\"\n").expect("a file");
        let name = file.to_str().expect("a plain path");
        for typed in [
            ["polyfs", "node", "--config", name],
            ["polyfs", "--config", name, "node"],
        ] {
            let Command::Node(Node::Run(node)) = parse_words(&typed).expect("well formed").command
            else {
                panic!("node was asked for")
            };
            assert_eq!(node.listen, "10.0.0.1:7791");
        }
        // A node's file also works for admin commands.
        let admin = parse_words(&["polyfs", "node", "undrain", "n1", "--config", name]);
        assert!(matches!(
            admin.expect("well formed").command,
            Command::Node(Node::Admin(_))
        ));
        std::fs::write(&file, "data = \"/d\"\n").expect("a file");
        let error = parse_words(&["polyfs", "node", "--config", name]).expect_err("no address");
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("--listen"), "{error}");
        std::fs::write(&file, "data = \"/d\"\nlisten = \"x:\"\n").expect("a file");
        let error = parse_words(&["polyfs", "node", "--config", name]).expect_err("no port");
        assert_eq!(error.exit_code(), 2);
        let text = error.to_string();
        assert!(text.contains(&format!("{name}, line 2: ")), "{text}");
        assert!(text.contains("HOST:PORT"), "{text}");
        std::fs::remove_dir_all(dir).expect("the test's own directory");
    }

    #[test]
    fn a_trace_threshold_needs_a_unit() {
        let parse =
            |flag| parsed!(format!("trace /m {flag}"), Command::Trace(it) => it.slower_than);
        assert_eq!(parse("--json").unwrap(), None);
        assert_eq!(
            parse("--slower-than 10ms").unwrap().unwrap().as_millis(),
            10
        );
        assert!(parse("--slower-than 10").is_err());
    }

    #[test]
    fn the_command_lines_of_the_units_can_use_ipv6() {
        for (flags, expected) in [
            ("--advertise fd00::1", "[::]:7791"),
            ("--advertise [fd00::1]:9", "[::]:7791"),
            ("--advertise 10.0.0.1:9", "0.0.0.0:7791"),
            ("--advertise web --listen [::]", "[::]:7791"),
        ] {
            let line = format!("node --data d --listen 0.0.0.0:7791 {flags}");
            let listen = parsed!(line, Command::Node(Node::Run(it)) => it.listen);
            assert_eq!(listen.unwrap(), expected, "{flags}");
        }
        let line = "waypoint --listen 0.0.0.0:7790 --listen [::]";
        let listen = parsed!(line, Command::Waypoint(it) => it.listen);
        assert_eq!(listen.unwrap().unwrap(), "[::]:7790");
    }
}
