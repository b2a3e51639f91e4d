//! One-way and two-way synchronisation of file trees.

mod options;
mod path;
mod remote;
mod report;

pub use options::{Hint, Options, Scope, Side};
pub use path::{CONTROL_DIR, TreePath, printable};
pub use remote::{
    Attributes, Capabilities, Entry, Hash, Kind, Remote, Rename, Stability, Upload, Version, Writes,
};
pub use report::{Error, Event, Observer, Operation, Problem, Report};
