//! What static functions need to know: which machine is asking, its clock, and the trace.
//!
//! openraft's `AsyncRuntime` has no `self`, so this hangs on the thread. A simulation runs on one thread and has it for
//! itself ([`crate::World::run`]).

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Weak;

use madsim::task::NodeId;
use madsim::time::TimeHandle;
use polyfs_store::encryption::{Key, StoreCipher};

use crate::clock::MachineClock;
use crate::trace::{Recorder, Trace};

#[derive(Default)]
struct Context {
    clocks: BTreeMap<NodeId, MachineClock>,
    recorder: Recorder,
    disk_cipher: Option<StoreCipher>,
    /// By how much periodic timers are too long.
    rest_error_percent: i32,
    cleanups: Vec<Box<dyn FnOnce()>>,
    /// Values that must not outlive the run, with their descriptions.
    tracked: Vec<(String, Weak<dyn Any>)>,
}

thread_local! {
    static CONTEXT: RefCell<Context> = RefCell::default();
    /// The clock of the running world. Asking madsim for it clones the handle each time.
    static TIME: RefCell<Option<TimeHandle>> = const { RefCell::new(None) };
}

/// Forgets the last simulation of this thread.
pub(crate) fn reset() {
    CONTEXT.with_borrow_mut(|context| *context = Context::default());
    TIME.take();
}

/// Remembers the clock of the running simulation until [`reset`].
pub(crate) fn cache_time() {
    TIME.set(Some(TimeHandle::current()));
}

/// Sets whether the disks of this run are encrypted. They share one key, so that images can move between them.
pub(crate) fn encrypt_disks(is_encrypted: bool) {
    let cipher = is_encrypted.then(|| StoreCipher::new(Key::new([1; 32])));
    CONTEXT.with_borrow_mut(|context| context.disk_cipher = cipher);
}

pub(crate) fn disk_cipher() -> Option<StoreCipher> {
    CONTEXT.with_borrow(|context| context.disk_cipher.clone())
}

pub(crate) fn set_rest_error(percent: i32) {
    CONTEXT.with_borrow_mut(|context| context.rest_error_percent = percent);
}

/// The length of a periodic timer, in percent of the requested one.
pub(crate) fn rest_percent() -> u32 {
    CONTEXT.with_borrow(|context| 100_u32.saturating_add_signed(context.rest_error_percent))
}

/// Registers a function for [`clean_up`].
pub(crate) fn at_end(cleanup: Box<dyn FnOnce()>) {
    CONTEXT.with_borrow_mut(|context| context.cleanups.push(cleanup));
}

/// Calls the registered functions. The executor must still be running.
pub(crate) fn clean_up() {
    for cleanup in CONTEXT.with_borrow_mut(|context| std::mem::take(&mut context.cleanups)) {
        cleanup();
    }
}

/// Registers a value for [`leaks`].
pub(crate) fn track(description: String, value: Weak<dyn Any>) {
    CONTEXT.with_borrow_mut(|context| context.tracked.push((description, value)));
}

/// Describes the registered values that still exist.
pub(crate) fn leaks() -> Vec<String> {
    CONTEXT.with_borrow(|context| {
        let tracked = context.tracked.iter();
        tracked
            .filter(|(_, value)| value.strong_count() > 0)
            .map(|(what, value)| format!("{what} ({} clones)", value.strong_count()))
            .collect()
    })
}

/// Nanoseconds of true time since the simulation began; 0 outside one.
pub(crate) fn true_now() -> u64 {
    let elapsed = TIME.with_borrow(|time| time.as_ref().map(TimeHandle::elapsed));
    let elapsed = elapsed.or_else(|| TimeHandle::try_current().map(|time| time.elapsed()));
    elapsed.map_or(0, |elapsed| {
        u64::try_from(elapsed.as_nanos()).expect("a simulation ends within 584 years")
    })
}

/// Tells which clock the tasks of a machine read.
pub(crate) fn set_clock(node: NodeId, clock: MachineClock) {
    CONTEXT.with_borrow_mut(|context| context.clocks.insert(node, clock));
}

/// The clock of the machine whose task is running; the true one for tasks of the test itself.
pub(crate) fn clock() -> Option<MachineClock> {
    CONTEXT.with_borrow(|context| {
        if context.clocks.is_empty() {
            return None;
        }
        context.clocks.get(&madsim::plugin::node()).cloned()
    })
}

/// Adds an event to the trace.
pub(crate) fn record(what: &'static str, numbers: &[u64]) {
    let now = true_now();
    CONTEXT.with_borrow_mut(|context| context.recorder.record(now, what, numbers));
}

/// Begins to keep the trace as text, too.
pub(crate) fn keep_text() {
    CONTEXT.with_borrow_mut(|context| {
        context.recorder.text.get_or_insert_default();
    });
}

/// The trace so far.
pub(crate) fn trace() -> Trace {
    CONTEXT.with_borrow(|context| context.recorder.trace)
}

/// The trace's text so far, one event a line; empty unless it is kept.
pub(crate) fn text() -> Vec<String> {
    CONTEXT.with_borrow(|context| context.recorder.text.clone().unwrap_or_default())
}
