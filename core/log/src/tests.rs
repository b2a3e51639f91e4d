//! The macros against a real subscriber.

extern crate std;

use std::string::String;
use std::sync::Arc;

fn logged(filter: &str) -> (String, bool) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .without_time()
        .with_writer(Arc::new(writer))
        .finish();
    let is_tracing = tracing::subscriber::with_default(subscriber, || {
        let (ino, name) = (7, "a");
        crate::debug!(name: "lookup", ino, ?name, "found {}", 1);
        crate::trace!(%name, bytes = 2, "read");
        crate::enabled!(TRACE)
    });
    (std::io::read_to_string(reader).expect("text"), is_tracing)
}

#[test]
fn only_the_runtime_filter_selects_events() {
    let debug = "DEBUG polyfs_log::tests: found 1 ino=7 name=\"a\"\n";
    let trace = "TRACE polyfs_log::tests: read name=a bytes=2\n";
    assert_eq!(logged("trace"), ([debug, trace].concat(), true));
    assert_eq!(logged("polyfs_log=debug"), (debug.into(), false));
    assert_eq!(logged("info,other=trace"), (String::new(), false));
}
