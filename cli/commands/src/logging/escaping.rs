//! Keeps each log event on one line, free of control characters.

use std::fmt;

use polyfs_schema::escape::escaped;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// The default format of an event's message and fields, escaped.
pub(super) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", escaped(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_a_log_line() {
        let (reader, writer) = std::io::pipe().unwrap();
        let log = tracing_subscriber::fmt().fmt_fields(EscapedFields);
        let log = log.with_writer(std::sync::Mutex::new(writer)).finish();
        let name = "a\nb\x1b[2J";
        tracing::subscriber::with_default(log, || tracing::warn!(%name, "lost {name}"));
        let text = std::io::read_to_string(reader).unwrap();
        assert!(
            text.trim_end()
                .ends_with(r"lost a\nb\x1b[2J name=a\nb\x1b[2J"),
            "{text:?}"
        );
    }
}
