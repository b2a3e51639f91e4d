//! Configuration files, and with them the values that may follow a flag.
//!
//! Owns nothing of how they are read: those are the binary's own modules, which is no library.

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};

use arguments::Invocation;

#[path = "../../../cli/src/arguments.rs"]
#[expect(dead_code, reason = "the binary does what is asked for")]
mod arguments;
#[path = "../../../cli/src/briefcase_options.rs"]
mod briefcase_options;
#[path = "../../../cli/src/configuration.rs"]
mod configuration;
#[path = "../../../cli/src/docker_options.rs"]
mod docker_options;
#[path = "../../../cli/src/mirror_options.rs"]
mod mirror_options;
#[path = "../../../cli/src/mount_options.rs"]
#[expect(dead_code, reason = "only the binary applies them")]
mod mount_options;
#[path = "../../../cli/src/recovery_options.rs"]
mod recovery_options;
#[path = "../../../cli/src/schedule_options.rs"]
mod schedule_options;
#[path = "../../../cli/src/security_options.rs"]
mod security_options;
#[path = "../../../cli/src/snapshot_options.rs"]
mod snapshot_options;
#[path = "../../../cli/src/units.rs"]
mod units;
#[path = "../../../cli/src/values.rs"]
mod values;
#[path = "../../../cli/src/volume_options.rs"]
#[expect(dead_code, reason = "only the binary runs the commands")]
mod volume_options;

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
    if let Ok(cursor) = String::from_utf8_lossy(input).parse::<polyfs_region::change_feed::Cursor>()
    {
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
