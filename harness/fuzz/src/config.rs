//! Configuration files, and with them the values that may follow a flag.

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use polyfs_command_line::{Invocation, configuration, units};

/// One file may serve several commands.
const TYPED: &[&[&str]] = &[
    &["polyfs", "node"],
    &["polyfs", "waypoint"],
    &["polyfs", "up", "/mnt/polyfs"],
    &["polyfs", "mount", "/mnt/polyfs"],
    &["polyfs", "volume", "create", "v"],
];

pub(crate) fn run(input: &[u8]) {
    // A cursor is the other text file that a flag names.
    if let Ok(cursor) = String::from_utf8_lossy(input).parse::<polyfs_change_feed::Cursor>() {
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    // The values of settings.
    let _ = (units::count(text), units::rate(text), units::duration(text));
    for typed in TYPED {
        let mut words: Vec<OsString> = typed.iter().map(OsString::from).collect();
        let file = Path::new("polyfs.toml");
        let command = Invocation::command();
        let Ok(flags) = configuration::flags_of_text(file, text, &command, &words) else {
            return;
        };
        words.extend(flags);
        if let Err(error) = Invocation::try_parse_from(&words) {
            assert!(
                error.kind() != ErrorKind::UnknownArgument,
                "a flag of the file is one of the command's: {error}"
            );
        }
    }
}
