//! `mount.polyfs`: the helper that mount(8) runs for `mount -t polyfs` and fstab.
//!
//! It is this binary under another name. It translates its arguments and runs `polyfs mount --daemon`.

mod attempts;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::bail;
use clap::{CommandFactory as _, Parser};
use polyfs_cli_support::output;
use polyfs_command_line::Invocation;
use polyfs_schema::escape::escaped;

const NAME: &str = "mount.polyfs";
/// The exit codes of mount(8).
const EXIT_USAGE: u8 = 1;
const EXIT_FAILED: u8 = 32;
/// At boot the cluster may still be starting. systemd gives a mount 90 s.
const BOOT_WAIT: &str = "--wait=60s";
/// Repeats attempts of [`BOOT_WAIT`].
pub(crate) const FOREVER: &str = "wait=forever";
/// Makes [`FOREVER`] the default. The generator sets it for a mount unit.
pub(crate) const WAIT_FOREVER_VARIABLE: &str = "POLYFS_MOUNT_WAIT_FOREVER";

/// Options that are meant for mount(8) or systemd, or that change nothing here.
const IGNORED: &[&str] = &[
    "",
    "defaults",
    "auto",
    "noauto",
    "nofail",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "comment",
    "async",
    "dirsync",
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "silent",
    "loud",
    "allow-other",
    "default-permissions",
    "daemon",
];

/// Mount a PolyFS volume; see mount.polyfs(8).
#[derive(Parser)]
#[command(name = NAME, args_override_self = true)]
struct Helper {
    /// The waypoints, separated by commas, or `none`.
    source: String,
    /// The mount point.
    directory: PathBuf,
    /// Mount options, separated by commas.
    #[arg(short)]
    options: Vec<OsString>,
    /// Ignore unknown options.
    #[arg(short)]
    sloppy: bool,
    /// Check the arguments, and do not mount.
    #[arg(short)]
    fake: bool,
    /// Report success.
    #[arg(short)]
    verbose: bool,
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 't', hide = true)]
    _type: Option<String>,
}

impl Helper {
    /// The equivalent `polyfs` command line. Of two options that conflict, the last one wins.
    fn command_line(&self) -> anyhow::Result<Vec<OsString>> {
        let known = mount_flags();
        let mut flags = BTreeMap::<String, OsString>::new();
        let lists = self.options.iter();
        for option in lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b',')) {
            let end = option.iter().position(|byte| *byte == b'=');
            let (typed, value) = option.split_at(end.unwrap_or(option.len()));
            let name = match typed {
                b"ro" => "read-only".to_owned(),
                _ => String::from_utf8_lossy(typed).replace('_', "-"),
            };
            match name.as_str() {
                "rw" => {
                    flags.remove("read-only");
                }
                "suid" | "dev" | "exec" => {
                    flags.remove(&format!("no{name}"));
                }
                "-netdev" => {
                    flags.entry("wait".into()).or_insert(BOOT_WAIT.into());
                }
                "wait" if option == FOREVER.as_bytes() => {
                    flags.insert(name, BOOT_WAIT.into());
                }
                "remount" => bail!("remount is not supported; unmount, and mount again"),
                name if IGNORED.contains(&name) || name.to_lowercase().starts_with("x-") => {}
                _ => match known.get(&name) {
                    Some(true) if value.is_empty() => {
                        bail!("the option {name} needs a value: {name}=VALUE")
                    }
                    Some(_) => {
                        let mut flag = OsString::from(format!("--{name}"));
                        flag.push(OsStr::from_bytes(value));
                        flags.insert(name, flag);
                    }
                    None if self.sloppy => {}
                    None => bail!("unknown option `{}`; see mount.polyfs(8)", escaped(typed)),
                },
            }
        }
        let mut words: Vec<OsString> = vec!["polyfs".into(), "mount".into(), "--daemon".into()];
        // `mount -a` recognises a mounted fstab entry by its source.
        words.push(format!("--source={}", self.source).into());
        if self.source != "none" {
            words.push(format!("--waypoint={}", self.source).into());
        }
        words.extend(flags.into_values());
        words.extend(["--".into(), self.directory.clone().into()]);
        Ok(words)
    }
}

/// The long flags that `polyfs mount` accepts, and whether each takes a value.
fn mount_flags() -> BTreeMap<String, bool> {
    let polyfs = Invocation::command();
    let commands = [Some(&polyfs), polyfs.find_subcommand("mount")];
    let flags = commands
        .into_iter()
        .flatten()
        .flat_map(clap::Command::get_arguments);
    flags
        .filter_map(|flag| {
            Some((
                flag.get_long()?.to_owned(),
                flag.get_action().takes_values(),
            ))
        })
        .collect()
}

/// Whether this process was started as the helper.
pub(crate) fn is_invoked() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    // If the helper is a copy rather than a symbolic link, its children have its name too.
    let is_child = std::env::args_os().any(|word| word.as_bytes().starts_with(b"--source="));
    Path::new(&program).ends_with(NAME) && !is_child
}

/// Runs the helper.
pub(crate) fn run() -> ExitCode {
    let fail = |error: anyhow::Error, code: u8| {
        let text = format!("{error:#}");
        output::notice(&format!(
            "{NAME}: {}",
            text.trim_start_matches("error: ").trim_end()
        ));
        ExitCode::from(code)
    };
    let helper = match Helper::try_parse() {
        Ok(helper) => helper,
        Err(help) if !help.use_stderr() => help.exit(),
        Err(error) => return fail(error.into(), EXIT_USAGE),
    };
    match helper.command_line() {
        Err(error) => fail(error, EXIT_USAGE),
        Ok(words) if helper.fake => match polyfs_command_line::parse(words) {
            Ok(_) => ExitCode::SUCCESS,
            Err(error) => fail(error.into(), EXIT_USAGE),
        },
        Ok(words) => {
            attempts::run(&helper, &words).unwrap_or_else(|error| fail(error, EXIT_FAILED))
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The flags that the helper's arguments add.
    pub(crate) fn flags(arguments: &str) -> anyhow::Result<String> {
        let typed = [NAME, "a,b:1", "/m"]
            .into_iter()
            .chain(arguments.split(' '));
        let words = Helper::try_parse_from(typed)?.command_line()?;
        polyfs_command_line::parse(words.clone())?;
        assert_eq!(words[4], "--waypoint=a,b:1");
        Ok(words[5..words.len() - 2]
            .join(OsStr::new(" "))
            .into_string()
            .unwrap())
    }

    #[test]
    fn options_become_flags_and_the_last_one_wins() {
        for (arguments, expected) in [
            ("-n -o rw,defaults,nofail,noatime,x-systemd.after=a", ""),
            ("-o rw,ro,nodev,noexec,exec", "--nodev --read-only"),
            ("-o ro -o rw", ""),
            ("-o _netdev", "--wait=60s"),
            ("-o wait=5,wait=forever", "--wait=60s"),
            ("-o wait=5,_netdev", "--wait=5"),
            (
                "-o volume=a,volume=b,subdir=x_=y",
                "--subdir=x_=y --volume=b",
            ),
            ("-o rw,volume=a,snapshot=b", "--snapshot=b --volume=a"),
            ("-o rw,stale,node=n", "--node=n --stale"),
            ("-o volume=a@b", "--volume=a@b"),
            (
                "-o cache_dir=/c,cache-size=1.5G",
                "--cache-dir=/c --cache-size=1.5G",
            ),
            ("-o secret_file=/s", "--secret-file=/s"),
            ("-s -o typo,sync-on-close", "--sync-on-close"),
        ] {
            assert_eq!(flags(arguments).unwrap(), expected, "{arguments}");
        }
    }

    #[test]
    fn a_bad_option_is_named() {
        for option in [
            "volum=a",
            "volume",
            "remount",
            "sync",
            "timeout=soon",
            "help",
        ] {
            let error = flags(&format!("-o {option}")).unwrap_err().to_string();
            assert!(error.contains(option.split('=').next().unwrap()), "{error}");
        }
    }
}
