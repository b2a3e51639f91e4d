//! The arguments of `polyfs snapshot schedule`.

use clap::Args;
pub use polyfs_command_line::schedule_options::schedule;
use polyfs_schema::schedule::Schedule;

use super::volume_options::name_or_claim;
use crate::CommonOptions;

/// `polyfs snapshot schedule`.
#[derive(Args, Debug)]
pub struct ScheduleOptions {
    /// The volume [default: show all schedules].
    #[arg(value_parser = name_or_claim)]
    pub volume: Option<String>,
    /// How often to take a snapshot and how many to keep: such as 15m:4, hourly:24,daily:7 or `none`. It replaces the schedule.
    #[arg(value_parser = schedule)]
    pub rules: Option<Schedule>,
    #[command(flatten)]
    pub common: CommonOptions,
}
