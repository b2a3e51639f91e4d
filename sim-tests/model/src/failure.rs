//! Classifies the failure messages of every simulation level.

use std::any::Any;

/// The part of a failure message that names the violated invariant: the text before the first number or detail.
#[must_use]
pub fn law(text: &str) -> &str {
    let text = text.strip_prefix("the checker gave up; ").unwrap_or(text);
    let end = text.find(|character: char| character.is_ascii_digit() || character == ':');
    &text[..end.unwrap_or(text.len())]
}

/// The message of a panic.
#[must_use]
pub fn said(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "a panic".into())
}
