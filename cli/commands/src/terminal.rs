//! Asks the user, and prints results as text or JSON.

pub(crate) mod outcome;
pub(crate) mod passphrase;
pub(crate) mod prompt;
pub(crate) mod reporter;
