//! Checks that the binary accepts every command and flag of this crate, with the same defaults.

use clap::{Arg, Command, CommandFactory as _};

use crate::extra_commands::all_commands;

/// What a user knows an argument by. IDs are internal.
fn name(argument: &Arg) -> (Option<&str>, Option<usize>) {
    (argument.get_long(), argument.get_index())
}

/// The properties that decide how an argument is read.
fn syntax(it: &Arg) -> String {
    // The hidden default of `node --data` is a placeholder, which is never used.
    let default = it
        .get_default_values()
        .iter()
        .filter(|_| !it.is_hide_default_value_set());
    format!(
        "default {:?}, variable {:?}, values {:?}, hyphens {:?}, global {}",
        Vec::from_iter(default),
        it.get_env(),
        (
            it.get_action(),
            it.get_num_args(),
            it.get_value_delimiter(),
            it.is_require_equals_set(),
            it.is_ignore_case_set()
        ),
        (
            it.is_allow_hyphen_values_set(),
            it.is_allow_negative_numbers_set()
        ),
        it.is_global_set(),
    )
}

fn spellings(argument: &Arg) -> Vec<String> {
    let shorts = argument.get_all_short_aliases().into_iter().flatten();
    let shorts = shorts
        .chain(argument.get_short())
        .map(|it| format!("-{it}"));
    let longs = argument.get_all_aliases().into_iter().flatten();
    shorts.chain(longs.map(|it| format!("--{it}"))).collect()
}

/// Lists the ways in which `current` and its subcommands break command lines of `released`.
fn compare(path: &str, released: &Command, current: &Command, found: &mut Vec<String>) {
    let as_released = |new: &Arg| released.get_arguments().find(|it| name(it) == name(new));
    for new in current.get_arguments().filter(|it| it.is_required_set()) {
        if !as_released(new).is_some_and(Arg::is_required_set) {
            found.push(format!("{path} {new} is now required"));
        }
    }
    for old in released.get_arguments() {
        let Some(new) = current.get_arguments().find(|it| name(it) == name(old)) else {
            found.push(format!("{path} {old} is missing"));
            continue;
        };
        if syntax(old) != syntax(new) {
            found.push(format!(
                "{path} {old}: {} became {}",
                syntax(old),
                syntax(new)
            ));
        }
        if !spellings(old).iter().all(|it| spellings(new).contains(it)) {
            found.push(format!("{path} {old} has lost an alias"));
        }
        let conflicts = current.get_arg_conflicts_with(new).into_iter();
        for other in conflicts.filter_map(as_released) {
            if !released.get_arg_conflicts_with(old).contains(&other) {
                found.push(format!("{path} {old} now conflicts with {other}"));
            }
        }
    }
    for old in released.get_subcommands() {
        for word in old.get_all_aliases().chain([old.get_name()]) {
            match current.find_subcommand(word) {
                Some(new) => compare(&format!("{path} {word}"), old, new, found),
                None => found.push(format!("{path} {word} is missing")),
            }
        }
    }
}

fn differences(mut current: Command) -> Vec<String> {
    let (mut released, mut found) = (all_commands(), Vec::new());
    released.build();
    current.build();
    compare("polyfs", &released, &current, &mut found);
    found
}

#[test]
fn the_binary_accepts_every_released_command_and_flag_with_the_same_defaults() {
    let found = differences(polyfs_command_line::Invocation::command());
    // The changelog gives the upgrade steps of these.
    let changed = [
        "up --timeout",
        "node --timeout",
        "waypoint --state",
        "mount --timeout",
    ];
    assert_eq!(found.len(), changed.len(), "{found:#?}");
    for (found, flag) in found.iter().zip(changed) {
        let is_expected = found.contains(r#"became default ["never"], variable None,"#)
            || found.contains(r#"became default [], variable Some("POLYFS_WAYPOINT_STATE"),"#);
        assert!(
            is_expected && found.starts_with(&format!("polyfs {flag} ")),
            "{found}"
        );
    }
}

#[test]
fn a_changed_flag_is_detected() {
    let changes: [fn(Arg) -> Arg; 4] = [
        |it| it.long("delay"),
        |it| it.default_value("1s"),
        |it| it.env("POLYFS_WAIT"),
        |it| it.conflicts_with("daemon"),
    ];
    for change in changes {
        let found =
            differences(all_commands().mut_subcommand("mount", |it| it.mut_arg("wait", change)));
        assert!(
            matches!(&found[..], [it] if it.starts_with("polyfs mount --wait")),
            "{found:?}"
        );
    }
}

#[test]
fn the_released_parser_reads_a_configuration_file() {
    let file = std::env::temp_dir().join(format!("polyfs-released-{}", std::process::id()));
    std::fs::write(&file, "data = ['a', 'b']\nlisten = 'h'").unwrap();
    let typed = vec![
        "polyfs".into(),
        "node".into(),
        "--config".into(),
        file.clone().into(),
    ];
    assert_eq!(crate::parse(typed).unwrap().data.all().len(), 2);
    std::fs::remove_file(file).unwrap();
}
