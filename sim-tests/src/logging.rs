//! Prints the product's log with simulated timestamps.

use std::fmt;

use polyfs_runtime_sim::true_time;
use tracing_subscriber::fmt::format::Writer;

/// Prints the events that `POLYFS_LOG` selects, as `polyfs --log` does; none by default.
pub fn show_log() {
    let Ok(filter) = std::env::var("POLYFS_LOG") else {
        return;
    };
    let shown = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_timer(simulated_time as fn(&mut Writer<'_>) -> fmt::Result);
    // Another test of this process may have done it.
    drop(shown.try_init());
}

/// The format of a run's story, so that the two can be read side by side.
fn simulated_time(line: &mut Writer<'_>) -> fmt::Result {
    write!(line, "{:>9.3}s", true_time().as_secs_f64())
}
