//! The host that a remedy acts on, and what is known of it that completes a command.

use polyfs_command_line::help;
use polyfs_schema::escape::quoted;
use polyfs_schema::host::{HostProblem, HostReport, Installation};

use super::{Fix, Launcher, Remedy, argument, kubernetes, label_witness, shell_word};

/// The reports of all hosts share 1 MiB.
const START_COMMAND_BYTES_MAX: usize = 2048;

#[derive(Clone, Debug, Default)]
pub(crate) struct Site {
    pub(super) installation: Installation,
    /// As its orchestrator knows it.
    name: Option<String>,
    /// The command by which the operator has started its node.
    start: Option<String>,
}

impl From<&Installation> for Site {
    fn from(installation: &Installation) -> Self {
        Self {
            installation: installation.clone(),
            ..Self::default()
        }
    }
}

impl Site {
    /// `report` is that of its node.
    pub(crate) fn new(
        installation: &Installation,
        name: Option<&str>,
        report: &HostReport,
    ) -> Self {
        Self {
            name: name.map(Into::into),
            start: report.problems.iter().find_map(start_command),
            ..installation.into()
        }
    }

    pub(super) fn fix(&self, remedy: &Remedy, launcher: Launcher) -> Fix {
        let launcher = self.start.as_ref().map_or(launcher, |_| Launcher::Operator);
        let (mut advice, general) = remedy.fix(&self.installation, launcher);
        let name = |placeholder| shell_word(self.name.as_deref().unwrap_or(""), placeholder);
        let command = match (remedy, &self.installation, &self.start) {
            (Remedy::StartNode(_), _, Some(start)) => start.clone(),
            (Remedy::StartNodes, _, Some(start)) => {
                advice.extend(self.name.iter().map(|it| format!(" On {it}:")));
                start.clone()
            }
            (Remedy::MakeWitness, _, Some(start)) => format!("{start} --witness"),
            (Remedy::MakeWitness, Installation::Swarm { .. }, _) => label_witness(name("HOST")),
            (Remedy::MakeWitness, Installation::Kubernetes { .. }, _) => {
                kubernetes::label_witness(name("NODE"))
            }
            _ => general,
        };
        (advice, command)
    }
}

/// Only the words come from the report, so the command never runs another program.
fn start_command(note: &HostProblem) -> Option<String> {
    let HostProblem::StartCommand {
        dir,
        variables,
        arguments,
    } = note
    else {
        return None;
    };
    let is_ours = |name: &str| name.starts_with("POLYFS_") && quoted(name) == name;
    let mut words = Vec::new();
    for (name, value) in variables.iter().filter(|it| is_ours(&it.0)) {
        words.push(format!("{name}={}", argument(value, "VALUE")));
    }
    words.push("polyfs".into());
    words.extend(arguments.iter().map(|it| argument(it, "VALUE")));
    Some(format!(
        "cd {} && {}",
        argument(dir, "DIR"),
        words.join(" ")
    ))
}

/// How this node was started, unless that cannot be repeated. No flag has a secret as its value.
pub(crate) fn own_start_command() -> Option<HostProblem> {
    let root = help::command();
    let flags = (root.get_arguments()).chain(root.find_subcommand("node")?.get_arguments());
    let names =
        std::collections::BTreeSet::from_iter(flags.filter_map(|it| it.get_env()?.to_str()));
    let variable = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
    let variables = Vec::from_iter(names.into_iter().filter_map(variable));
    let arguments = std::env::args_os().skip(1).map(|it| it.into_string().ok());
    let arguments: Vec<_> = arguments.collect::<Option<_>>()?;
    let dir = std::env::current_dir().ok()?.to_str()?.to_owned();
    let values = variables.iter().map(|it| it.1.as_str());
    let all = [dir.clone(), values.collect(), arguments.join(" ")].join(" ");
    let is_repeatable = all.len() <= START_COMMAND_BYTES_MAX && !names_pipe(&all);
    is_repeatable.then_some(HostProblem::StartCommand {
        dir,
        variables,
        arguments,
    })
}

/// Whether a word names a descriptor of this process, as a shell's `<(...)` does.
pub(crate) fn names_pipe(word: &str) -> bool {
    (["/dev/fd/", "/dev/stdin", "/proc/self/"].iter()).any(|it| word.contains(it))
}
