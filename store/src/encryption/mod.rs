//! The encryption of a store (docs/design/security.md#encryption). The disk applies the ciphers, and [`key_slots`] stores the key.

pub mod key_slots;
#[cfg(test)]
pub(crate) mod tests;

pub use polyfs_disk::encryption::{FileCipher, Key, StoreCipher};
