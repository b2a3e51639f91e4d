//! Checks that the real parsers and the router accept everything in `testdata/documented.txt`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory as _};
use polyfs_command_line::{Invocation, configuration};
use polyfs_console::{Fetch, Resource, Source};
use polyfs_remotes::Settings;
use polyfs_supervisor::options::create_command;

const LIST: &str = include_str!("../testdata/documented.txt");
const KINDS: [&str; 7] = [
    "command",
    "example",
    "setting",
    "volume-option",
    "mount-option",
    "target-variable",
    "route",
];

/// Checks the lines of one kind, and reports all that fail.
#[track_caller]
fn check(kind: &str, accept: impl Fn(&str) -> anyhow::Result<()>) {
    let lines = LIST
        .lines()
        .filter_map(|it| it.strip_prefix(kind)?.strip_prefix(' '));
    let lines = Vec::from_iter(lines);
    assert!(!lines.is_empty(), "no line starts with {kind}");
    let failure = |line: &&str| accept(line).err().map(|error| format!("{line}: {error:#}"));
    let failures = Vec::from_iter(lines.iter().filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn parse<'a>(words: impl Iterator<Item = &'a str>) -> anyhow::Result<()> {
    polyfs_command_line::parse(words.map(Into::into).collect())?;
    Ok(())
}

/// The words by which the list may describe a flag.
fn descriptions(flag: &Arg) -> Vec<String> {
    let values = flag.get_num_args().expect("the command is built");
    let mut words = Vec::new();
    for short in flag
        .get_all_short_aliases()
        .into_iter()
        .flatten()
        .chain(flag.get_short())
    {
        words.push(format!("-{short}"));
    }
    for long in flag
        .get_all_aliases()
        .into_iter()
        .flatten()
        .chain(flag.get_long())
    {
        match (values.min_values(), values.takes_values()) {
            (0, false) => words.push(format!("--{long}")),
            (0, true) => words.extend([format!("--{long}"), format!("--{long}[=]")]),
            _ => words.push(format!("--{long}=")),
        }
        let defaults = flag.get_default_values().iter();
        words.extend(defaults.map(|it| format!("--{long}={}", it.display())));
        words.extend(
            flag.get_env()
                .map(|it| format!("{}:--{long}", it.display())),
        );
    }
    words
}

fn has_command(root: &Command, line: &str) -> anyhow::Result<()> {
    let mut command = root;
    for word in line.split(' ').skip(1) {
        match command.find_subcommand(word) {
            Some(inner) => command = inner,
            None => anyhow::ensure!(
                command
                    .get_arguments()
                    .flat_map(descriptions)
                    .any(|it| it == word),
                "{word} is missing, or has changed"
            ),
        }
    }
    Ok(())
}

fn built() -> Command {
    let mut root = Invocation::command();
    root.build();
    root
}

#[test]
fn every_line_has_a_kind_that_is_checked() {
    for line in LIST
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        assert!(
            line.split_once(' ').is_some_and(|it| KINDS.contains(&it.0)),
            "{line}"
        );
    }
}

#[test]
fn commands_keep_their_flags_defaults_and_variables() {
    let root = built();
    check("command", |line| has_command(&root, line));
    for changed in [
        "attach",
        "mount --delay=",
        "mount --wait",
        "mount --wait=1s",
        "mount --stale=",
        "mount POLYFS_DATA:--waypoint",
    ] {
        assert!(
            has_command(&root, &format!("polyfs {changed}")).is_err(),
            "{changed}"
        );
    }
}

#[test]
fn flags_are_keys_of_the_configuration_file() {
    const NO_KEYS: [&str; 2] = ["config", "version"];
    let root = Invocation::command();
    check("command", |line| {
        let path = line.split(' ').take_while(|it| !it.starts_with('-'));
        let typed = Vec::from_iter(path.map(Into::into));
        for flag in line.split(' ').filter_map(|it| it.strip_prefix("--")) {
            let key = flag.split(['=', '[']).next().unwrap();
            let text = format!("{key} = true");
            // The value may have the wrong type.
            let result = configuration::flags_of_text("file".as_ref(), &text, &root, &typed);
            let is_unknown = result.is_err_and(|it| it.to_string().contains("unknown key"));
            anyhow::ensure!(
                is_unknown == NO_KEYS.contains(&key),
                "the key {key} has changed"
            );
        }
        Ok(())
    });
}

#[test]
fn examples_parse() {
    check("example", |line| parse(line.split(' ')));
}

#[test]
fn settings_parse() {
    check("setting", |line| {
        let (name, value) = line.split_once(' ').unwrap();
        crate::settings::change::normalize(name, value).map_err(anyhow::Error::msg)?;
        Ok(())
    });
}

#[test]
fn volume_options_parse() {
    check("volume-option", |line| {
        let (key, value) = line.split_once('=').unwrap();
        let words = create_command("new", &[(key.into(), value.into())].into())?;
        parse(
            ["polyfs"]
                .into_iter()
                .chain(words.iter().map(String::as_str)),
        )
    });
}

#[test]
fn mount_options_parse() {
    check("mount-option", |line| {
        crate::mount::mount_helper::tests::flags(&format!("-o {line}")).map(drop)
    });
}

#[test]
fn the_variables_of_targets_are_read() {
    check("target-variable", |variable| {
        let settings = Settings::from_variables(|name| (name == variable).then(|| "set".into()));
        let values = [
            settings.ssh_command,
            settings.ftp_password,
            settings.s3_endpoint,
            settings.s3_region,
            settings.s3_access_key,
            settings.s3_secret_key,
            settings.s3_session_token,
        ];
        anyhow::ensure!(values.iter().flatten().count() == 1, "it is ignored");
        Ok(())
    });
}

struct HealthyNode;

impl Source for HealthyNode {
    fn fetch(&self, _: Resource) -> Fetch {
        Box::pin(async { Ok(String::new()) })
    }

    fn admits(&self, _: Option<&str>) -> bool {
        true
    }

    fn metrics_type(&self) -> &'static str {
        "text/plain"
    }
}

#[tokio::test]
async fn routes_respond() {
    let server = polyfs_console::serve("127.0.0.1:0", Arc::new(HealthyNode));
    let server = server.await.unwrap();
    let get = |path: &str| {
        let (mut stream, mut response) = (TcpStream::connect(server)?, String::new());
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut response)?;
        anyhow::ensure!(response.starts_with("HTTP/1.1 200 "), "{response}");
        Ok(())
    };
    check("route", get);
    assert!(get("/api/absent").is_err());
}
