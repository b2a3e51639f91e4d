//! Progress bars. They go to stderr only if it is a terminal, and disappear when they are dropped.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle, WeakProgressBar};
use parking_lot::Mutex;

const TICK: Duration = Duration::from_millis(100);

static LATEST: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// A message and a bar, followed by `figures`, which is an indicatif template.
pub fn style(figures: &str) -> ProgressStyle {
    ProgressStyle::with_template(&format!("{{spinner}} {{msg}} {{wide_bar}} {figures}"))
        .expect("the templates are well formed")
}

/// Shows a bar, whose spinner turns even while the work blocks.
pub fn start(message: &'static str, figures: &str, hidden: bool) -> ProgressBar {
    let bar = ProgressBar::no_length().with_style(style(figures));
    if hidden || bar.is_hidden() {
        return ProgressBar::hidden();
    }
    bar.set_message(message);
    bar.enable_steady_tick(TICK);
    *LATEST.lock() = Some(bar.downgrade());
    bar
}

/// Removes the bar while `print` writes to the terminal.
pub fn suspend<T>(print: impl FnOnce() -> T) -> T {
    let bar = LATEST.lock().as_ref().and_then(WeakProgressBar::upgrade);
    match bar {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}
