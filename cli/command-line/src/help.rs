//! The layout of `--help`: groups of commands, and examples.

use clap::{Command, CommandFactory as _};

use crate::Invocation;

/// The headings of `polyfs --help`, each with its commands.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Everyday use",
        &[
            "up", "status", "volume", "snapshot", "backup", "mount", "umount", "doctor",
        ],
    ),
    ("Run a cluster", &["node", "waypoint", "settings"]),
    ("Manage mounts", &["sync", "reload"]),
    ("Copy and follow", &["mirror", "briefcase", "watch"]),
    ("Monitor", &["top", "trace", "events", "console"]),
    ("Control access", &["secret", "token", "secure"]),
    (
        "Check and recover",
        &["fsck", "scrub", "recover", "salvage"],
    ),
    ("Containers", &["docker", "kubernetes"]),
    ("Other", &["completions", "help"]),
];

/// One command line each, of at most 78 columns. A command's page shows those that start with its name.
const EXAMPLES: &str = "\
polyfs up /mnt/polyfs
polyfs up /mnt/polyfs --data /srv/polyfs --http 127.0.0.1:7780
polyfs node --data /var/lib/polyfs --listen 10.0.0.11 --serve-waypoint
polyfs node --data /var/lib/polyfs --listen 10.0.0.12 --waypoint 10.0.0.11
polyfs node drain n3 --wait
polyfs node remove n3
polyfs waypoint --listen 0.0.0.0
polyfs settings get
polyfs settings set dead_after 1h
polyfs settings test webhook
polyfs mount /mnt/polyfs --waypoint 10.0.0.11 --daemon
polyfs mount /mnt/db --volume db
polyfs mount /mnt/old --volume db@before-upgrade
polyfs mount /mnt/shared --volume shared --stale
polyfs umount /mnt/polyfs
polyfs volume create uploads --size 10G
polyfs volume create db --for database --uid 999 --gid 999
polyfs volume create fast --for database --disks ssd
polyfs volume create scratch --replicas 1
polyfs volume list
polyfs volume set uploads --size 20G
polyfs volume clone db@before-upgrade db-test
polyfs volume copy uploads --replicas all --live
polyfs volume rename uploads media
polyfs volume export db db.tar
polyfs volume export db@monday restored --path etc/app.yml
polyfs volume import db-copy db.tar
polyfs volume remove db-test
polyfs snapshot create db@before-upgrade
polyfs snapshot list db
polyfs snapshot restore db@before-upgrade
polyfs snapshot remove db@before-upgrade
polyfs snapshot schedule db hourly:24,daily:7
polyfs backup create db s3://backups/polyfs --passphrase-file passphrase
polyfs backup schedule s3://backups/polyfs --keep hourly:24,daily:7
polyfs backup list s3://backups/polyfs
polyfs backup ls s3://backups/polyfs /etc --volume db
polyfs backup dump s3://backups/polyfs /etc/app.conf --volume db
polyfs backup restore s3://backups/polyfs --volume db --to-volume db-restored
polyfs backup restore s3://backups/polyfs --all
polyfs backup pin s3://backups/polyfs 3f9c2a71b0de
polyfs backup prune s3://backups/polyfs --keep daily:7 --dry-run
polyfs mirror uploads sftp://me@host/uploads
polyfs mirror uploads /srv/copy --once
polyfs mirror uploads /srv/copy --restore
polyfs briefcase init /media/stick/briefcase
polyfs briefcase sync /media/stick/briefcase --volume docs
polyfs briefcase mount /media/stick/briefcase /mnt/docs
polyfs watch uploads --json
polyfs watch uploads --cursor uploads.cursor --exec ./make-thumbnail
polyfs status --waypoint 10.0.0.11
polyfs status --watch
polyfs status --check
polyfs trace /mnt/polyfs --slower-than 10ms
polyfs doctor --data /var/lib/polyfs
polyfs secret new > /etc/polyfs/secret
polyfs token create uploads --read-only > uploads.token
polyfs salvage --data /disk1/polyfs /disk2/polyfs --to /backup/rescued
polyfs completions bash > /etc/bash_completion.d/polyfs";

/// The definition of the command line, with the groups and examples of its help.
pub fn command() -> Command {
    decorated(Invocation::command())
}

/// Adds the groups and examples to a tree of commands.
pub fn decorated(root: Command) -> Command {
    grouped(root.mut_subcommands(|it| with_examples(it, "polyfs ")))
}

/// Adds examples to a command and its subcommands. `parents` is the command line before its name.
fn with_examples(mut command: Command, parents: &str) -> Command {
    let path = format!("{parents}{} ", command.get_name());
    let is_own = |line: &&str| line.starts_with(&path) || *line == path.trim_end();
    let lines: Vec<&str> = EXAMPLES.lines().filter(is_own).collect();
    if !lines.is_empty() {
        let notes = command.get_after_help().map(|it| format!("{it}\n\n"));
        let (notes, title) = (notes.unwrap_or_default(), heading(&command, "Examples"));
        command = command.after_help(format!("{notes}{title}\n  {}", lines.join("\n  ")));
    }
    command.mut_subcommands(|it| with_examples(it, &path))
}

fn heading(command: &Command, title: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{title}:{style:#}")
}

/// clap has one heading for all subcommands. So it aligns and wraps the list, and the headings are inserted afterwards.
fn grouped(root: Command) -> Command {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let summaries = names.filter_map(|name| {
        let about = root.find_subcommand(name)?.get_about()?;
        Some(Command::new(name).about(about.clone()))
    });
    let list = Command::new("polyfs")
        .subcommands(summaries)
        .help_template("{subcommands}")
        .render_help();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (plain, styled) in list
        .to_string()
        .lines()
        .zip(list.ansi().to_string().lines())
    {
        let name = plain.strip_prefix("  ").and_then(|it| it.split(' ').next());
        if let Some((title, _)) = GROUPS
            .iter()
            .find(|(_, names)| names.first().copied() == name)
        {
            template += &format!("\n{}\n", heading(&root, title));
        }
        template += &format!("{styled}\n");
    }
    template += &format!("\n{}\n{{options}}{{after-help}}", heading(&root, "Options"));
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(line: &str) -> String {
        crate::parse_line(line).expect_err(line).to_string()
    }

    #[test]
    fn every_command_is_listed_once_under_its_heading() {
        let mut root = command();
        root.build();
        for line in ["polyfs", "polyfs -h", "polyfs --help", "polyfs help"] {
            let page = page(line);
            for command in root.get_subcommands().filter(|it| !it.is_hide_set()) {
                let name = command.get_name();
                let (title, _) = GROUPS.iter().find(|it| it.1.contains(&name)).expect(name);
                let row = format!("\n  {name} ");
                let sections = page.split("\n\n").filter(|it| it.contains(&row));
                let titles: Vec<_> = sections.filter_map(|it| it.split(':').next()).collect();
                assert_eq!(titles, [*title], "{name} in {page}");
            }
        }
    }

    #[test]
    fn every_example_parses_and_is_shown() {
        let mut root = command().term_width(80);
        root.build();
        for example in EXAMPLES.lines() {
            let words = example.split(' ').take_while(|it| *it != ">");
            crate::parse(words.map(Into::into).collect()).expect(example);
            let mut command = &root;
            for word in example.split(' ').skip(1).take(2) {
                command = command.find_subcommand(word).unwrap_or(command);
                let page = command.clone().render_help().to_string();
                assert!(page.contains(example), "{example} in {page}");
            }
        }
    }

    #[test]
    fn every_command_page_fits_80_columns() {
        let mut root = command().term_width(80);
        root.build();
        let mut pending: Vec<Command> = root.get_subcommands().cloned().collect();
        while let Some(mut command) = pending.pop() {
            let pages = format!("{}{}", command.render_help(), command.render_long_help());
            // clap never wraps the usage.
            for line in pages.lines().filter(|it| !it.starts_with("Usage:")) {
                assert!(line.chars().count() <= 80, "{command}: {line}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn global_flags_follow_those_of_the_command() {
        let page = page("polyfs mount --help");
        let (own, global) = page.split_once("Global options:").unwrap();
        for flag in ["--config <", "--log <"] {
            assert!(global.contains(flag) && !own.contains(flag), "{page}");
        }
        assert!(own.contains("--log-file <"), "{page}");
    }
}
