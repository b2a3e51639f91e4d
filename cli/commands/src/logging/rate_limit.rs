//! Limits the rate of repeated warnings and errors, and counts the suppressed ones.
//!
//! Two events are of the same kind if they come from the same source line and their messages differ only in digits.

use std::collections::HashMap;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Each kind is logged at most this often.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of kinds that are tracked. When it is exceeded, the table is cleared.
const KINDS_MAX: usize = 1024;

/// Wraps an event format, and suppresses repetitions.
pub(super) struct LogRateLimiter<F> {
    inner: F,
    history: Mutex<History>,
}

impl<F> LogRateLimiter<F> {
    pub(super) fn new(inner: F) -> Self {
        Self {
            inner,
            history: Mutex::default(),
        }
    }
}

impl<S, N, F> FormatEvent<S, N> for LogRateLimiter<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || metadata.target() == polyfs_driver::LOSS_LOG_TARGET {
            return self.inner.format_event(context, writer, event);
        }
        let mut kind = Kind {
            location: (metadata.file().unwrap_or_default(), metadata.line()),
            message: String::new(),
        };
        event.record(&mut kind);
        let suppressed = {
            let mut history = self.history.lock().expect("nothing panics under this lock");
            history.admit(kind, Instant::now())
        };
        // Writing nothing suppresses the line.
        let Some(suppressed) = suppressed else {
            return Ok(());
        };
        self.inner.format_event(context, writer.by_ref(), event)?;
        if suppressed > 0 {
            writeln!(writer, "    ({suppressed} similar messages suppressed)")?;
        }
        Ok(())
    }
}

/// The key that identifies repetitions of an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Kind {
    location: (&'static str, Option<u32>),
    message: String,
}

impl Visit for Kind {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
            self.message.retain(|c| !c.is_ascii_digit());
        }
    }
}

/// For each kind, when it was last logged and how many events were suppressed since.
#[derive(Default)]
struct History(HashMap<Kind, (Instant, u64)>);

impl History {
    /// Returns the number of events suppressed before this one, or `None` if this one is suppressed too.
    fn admit(&mut self, kind: Kind, now: Instant) -> Option<u64> {
        if let Some((written, suppressed)) = self.0.get_mut(&kind) {
            if now.duration_since(*written) < INTERVAL {
                *suppressed += 1;
                return None;
            }
            *written = now;
            return Some(std::mem::take(suppressed));
        }
        if self.0.len() >= KINDS_MAX {
            self.0.clear();
        }
        self.0.insert(kind, (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::sync::Arc;

    fn kind(message: &str) -> Kind {
        Kind {
            location: ("a.rs", Some(1)),
            message: message.to_owned(),
        }
    }

    #[test]
    fn repetitions_are_suppressed_and_counted() {
        let (mut history, start) = (History::default(), Instant::now());
        assert_eq!(history.admit(kind("a"), start), Some(0));
        for ms in 1..120 {
            let at = start + Duration::from_millis(ms * 83);
            assert_eq!(history.admit(kind("a"), at), None);
        }
        assert_eq!(history.admit(kind("b"), start + INTERVAL / 2), Some(0));
        assert_eq!(history.admit(kind("a"), start + INTERVAL), Some(119));
        assert_eq!(
            history.admit(kind("a"), start + INTERVAL + INTERVAL / 2),
            None
        );
    }

    #[test]
    fn many_kinds_take_bounded_memory() {
        let (mut history, now) = (History::default(), Instant::now());
        for number in 0..10_000 {
            assert_eq!(history.admit(kind(&format!("{number}")), now), Some(0));
            assert!(history.0.len() <= KINDS_MAX);
        }
    }

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("a test").extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(events: impl FnOnce()) -> String {
        let lines = Lines::default();
        let out = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .event_format(LogRateLimiter::new(tracing_subscriber::fmt::format()))
            .with_writer(move || out.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, events);
        String::from_utf8(lines.0.lock().expect("a test").clone()).expect("text")
    }

    #[test]
    fn only_warnings_that_differ_in_digits_are_merged() {
        let text = logged(|| {
            for number in 0..100 {
                tracing::warn!("number {number} has failed");
                tracing::info!("number {number} is told");
            }
            for what in ["this", "that"] {
                tracing::warn!("{what} has failed");
            }
        });
        assert_eq!(text.matches("WARN").count(), 3, "{text}");
        assert_eq!(text.matches("INFO").count(), 100, "{text}");
    }
}
