//! Health reasons, events and refusals as enums.
//!
//! Each value has three forms:
//!
//! | form | used for | may change |
//! |---|---|---|
//! | `code()` | scripts, through JSON; peers, in a [`CodedReason`] | no |
//! | `released_text()` | JSON, stored events, and some requests of 0.4.0 | no |
//! | `Display` | people | yes |
//!
//! `decode` turns a released text back into a value, and no other code may inspect it.
//! `testdata/messages.txt` pins all three forms.

mod admin;
mod coded;
mod event;
mod fields;
mod finding;
mod health;
mod template;
#[cfg(test)]
mod tests;

pub use self::admin::{AdminRefusal, RefusalReason, SettingHelp};
pub use self::coded::CodedReason;
pub use self::event::{Action, Cause};
pub use self::fields::{List, Name};
pub(crate) use self::finding::FindingText;
pub use self::health::HealthReason;
