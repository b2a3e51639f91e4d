//! What every floor of the simulation reads in the words of a failure.

use std::any::Any;

/// What of a failure's text says which law was broken: what comes before the first figure or detail.
#[must_use]
pub fn law(text: &str) -> &str {
    let text = text.strip_prefix("the checker gave up; ").unwrap_or(text);
    let end = text.find(|character: char| character.is_ascii_digit() || character == ':');
    &text[..end.unwrap_or(text.len())]
}

/// What a panic said.
#[must_use]
pub fn said(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "a panic".into())
}
