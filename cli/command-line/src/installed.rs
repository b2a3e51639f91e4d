//! Gives admin commands the waypoints and the secret of the packaged units, if nothing else names any.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::node_names::HostAndPort;
use crate::values;

/// Where the units have their environment files.
pub const DIRECTORY: &str = "/etc/polyfs";
const LOCAL_WAYPOINT: &str = "127.0.0.1:7790";

/// How a unit connects to its cluster.
#[derive(Debug)]
pub struct Installed {
    waypoints: Vec<String>,
    secret_file: Option<PathBuf>,
    allows_plaintext: bool,
}

impl Installed {
    /// The settings of the node, or else the mounts, or else the waypoint. `None` if they are invalid, or have only a token.
    pub fn load(dir: &Path) -> Option<Self> {
        let read = |name| Some(Unit::new(&fs::read(dir.join(name)).ok()?));
        let mut clients = ["node.env", "mount.env"].into_iter().filter_map(read);
        let (unit, list) = clients
            .find_map(|unit| unit.get("waypoint").map(|list| (unit, list)))
            .or_else(|| Some((read("waypoint.env")?, LOCAL_WAYPOINT.into())))?;
        // A unit's credentials are copies, which exist only while it runs.
        let secret_file =
            unit.get("secret-file")
                .map(|path| match path.starts_with("/run/credentials/") {
                    true => dir.join("secret"),
                    false => Path::new("/").join(path),
                });
        if secret_file.is_none() && unit.get("token-file").is_some() {
            return None;
        }
        let is_true =
            |it: String| ["1", "on", "t", "true", "y", "yes"].contains(&&*it.to_lowercase());
        let waypoints = list.split(',').map(values::waypoint_address);
        Some(Self {
            waypoints: waypoints.collect::<Result<_, _>>().ok()?,
            secret_file,
            allows_plaintext: unit.get("allow-plaintext").is_some_and(is_true),
        })
    }

    /// Whether `HOST:PORT` is one of its waypoints. Names are not resolved.
    pub fn has_waypoint(&self, address: &str) -> bool {
        let wanted = HostAndPort::parse(address);
        self.waypoints
            .iter()
            .any(|it| HostAndPort::parse(it) == wanted)
    }

    /// The flags to add to the selected subcommand. The secret is only for these waypoints.
    pub(crate) fn missing_flags(
        &self,
        command: &clap::Command,
        matches: &ArgMatches,
    ) -> Vec<OsString> {
        if !is_admin_command(command) {
            return Vec::new();
        }
        let named = Vec::from_iter(matches.get_many::<String>("waypoint").into_iter().flatten());
        // `waypoint forget` has no --node.
        if matches.try_contains_id("node").unwrap_or(false)
            || !named.iter().all(|it| self.has_waypoint(it))
        {
            return Vec::new();
        }
        let mut flags = Vec::new();
        if named.is_empty() {
            flags.push(format!("--waypoint={}", self.waypoints.join(",")).into());
        }
        if let Some(secret) = &self.secret_file
            && !matches.contains_id("secret_file")
            && !matches.contains_id("token_file")
            && matches.value_source("no_secret") != Some(ValueSource::CommandLine)
        {
            flags.extend(["--secret-file".into(), secret.into()]);
            let source = matches.value_source("allow_plaintext");
            if self.allows_plaintext && source == Some(ValueSource::DefaultValue) {
                flags.push("--allow-plaintext".into());
            }
        }
        flags
    }
}

/// Nodes, agents and mounts never take another unit's settings.
fn is_admin_command(command: &clap::Command) -> bool {
    !matches!(command.get_name(), "node" | "agent" | "mount")
        && command.get_arguments().any(|it| it.get_id() == "waypoint")
}

/// A unit's `EnvironmentFile`; see systemd.exec(5).
struct Unit(BTreeMap<String, String>);

impl Unit {
    fn new(content: &[u8]) -> Self {
        let text = String::from_utf8_lossy(content);
        let lines = text
            .lines()
            .filter(|it| !it.trim_start().starts_with(['#', ';']));
        let text = Vec::from_iter(lines).join("\n").replace("\\\n", "");
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let pairs = pairs.map(|(key, value)| {
            let value = value.trim();
            let value = match value.starts_with(['"', '\'']) {
                true => words(value).concat(),
                false => value.replace("\\ ", " "),
            };
            (key.trim().to_owned(), value)
        });
        Self(pairs.collect())
    }

    /// The value of a flag, with the precedence that the unit's own command gives it.
    fn get(&self, flag: &str) -> Option<String> {
        let variable = format!("POLYFS_{}", flag.replace('-', "_").to_uppercase());
        let found = self.option(flag).or_else(|| self.configured(flag));
        found
            .or_else(|| self.0.get(&variable).cloned())
            .filter(|it| !it.is_empty())
    }

    fn option(&self, flag: &str) -> Option<String> {
        let words = words(self.0.get("POLYFS_OPTIONS")?);
        words.iter().enumerate().find_map(|(index, word)| {
            let next = words.get(index + 1).filter(|it| !it.starts_with("--"));
            match word.strip_prefix("--")?.strip_prefix(flag)? {
                "" => Some(next.map_or("true", String::as_str).to_owned()),
                rest => rest.strip_prefix('=').map(Into::into),
            }
        })
    }

    fn configured(&self, flag: &str) -> Option<String> {
        let file = Some(Path::new("/").join(self.option("config")?)).filter(|it| it.is_file())?;
        let table: toml::Table = fs::read_to_string(file).ok()?.parse().ok()?;
        match table
            .get(flag)
            .or_else(|| table.get(&flag.replace('-', "_")))?
        {
            toml::Value::Array(items) => {
                Some(Vec::from_iter(items.iter().filter_map(toml::Value::as_str)).join(","))
            }
            toml::Value::Boolean(is_set) => Some(is_set.to_string()),
            other => other.as_str().map(Into::into),
        }
    }
}

/// Splits at spaces outside quotes, and removes quotes and backslashes.
fn words(text: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', None | Some('"')) => word.extend(characters.next()),
            ('"' | '\'', None) => quote = Some(character),
            (' ' | '\t', None) => words.push(std::mem::take(&mut word)),
            _ if quote == Some(character) => quote = None,
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|it| !it.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_environment_file_has_comments_quotes_and_continued_lines() {
        let unit = Unit::new(
            b"# caf\xe9\nPOLYFS_WAYPOINT=old\n POLYFS_WAYPOINT = 'a,b'\r\n;POLYFS_WAYPOINT=c\nPOLYFS_SECRET_FILE=/s\n\
              POLYFS_OPTIONS=\"--allow-plaintext --zone=x \\\n --secret-file '/my secret'\"",
        );
        let values = [
            "waypoint",
            "secret-file",
            "allow-plaintext",
            "zone",
            "token-file",
        ];
        assert_eq!(
            values.map(|it| unit.get(it).unwrap_or_default()),
            ["a,b", "/my secret", "true", "x", ""]
        );
    }

    #[test]
    fn the_secret_is_added_only_for_admin_commands_on_the_installed_cluster() {
        let installed = Installed {
            waypoints: vec!["a:7790".into()],
            secret_file: Some("/s".into()),
            allows_plaintext: true,
        };
        let mut root = crate::help::command();
        for (line, added) in [
            (
                "status",
                "--waypoint=a:7790 --secret-file /s --allow-plaintext",
            ),
            (
                "node drain web",
                "--waypoint=a:7790 --secret-file /s --allow-plaintext",
            ),
            ("status --waypoint A", "--secret-file /s --allow-plaintext"),
            ("--secret-file own status", "--waypoint=a:7790"),
            ("status --no-secret", "--waypoint=a:7790"),
            ("status --waypoint a,other", ""),
            ("status --waypoint a:1", ""),
            ("status --node other", ""),
            ("node --data d --listen l", ""),
            ("mount m", ""),
            ("up m", ""),
        ] {
            let words = format!("polyfs {line}");
            let matches = root.try_get_matches_from_mut(words.split(' ')).unwrap();
            let (command, matches) = crate::parsing::selected(&root, &matches);
            let flags = installed.missing_flags(command, matches);
            assert_eq!(flags.join(" ".as_ref()), added, "{line}");
        }
    }
}
