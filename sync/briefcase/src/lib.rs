//! An encrypted file tree for removable media (docs/guides/briefcase.md).
//!
//! A [`Briefcase`] keeps content in immutable packs, and the tree in numbered manifests. [`sync()`] makes it one side of
//! a two-way mirror, and [`Filesystem`] serves it to a mount. Damage is always an error of kind `InvalidData`.
#![warn(missing_docs)]

mod cipher;
mod content;
mod draft;
mod filesystem;
mod inodes;
mod keys;
mod manifests;
mod medium;
mod packs;
mod peer;
mod record;
mod remote;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod tree;

pub use age::secrecy::SecretString as Passphrase;
pub use cipher::{Cipher, MacKey};
pub use filesystem::{Attr, Filesystem, NAME_BYTES_MAX, SetAttr};
pub use inodes::Ino;
pub use keys::is_briefcase;
pub use medium::{Folder, Space};
pub use peer::Peer;
pub use record::Kind;
pub use store::{Briefcase, Repair};
pub use sync::sync;

/// Passes arbitrary bytes to each decoder, for fuzzing.
///
/// # Panics
/// If an accepted manifest changes when it is encoded again.
pub fn exercise_decoders(bytes: &[u8]) {
    let _ = keys::payload(bytes);
    let _ = manifests::authenticate(&[0; 32], 1, bytes);
    if let Ok(manifest) = record::Manifest::decode(bytes) {
        let again = record::Manifest::decode(&manifest.encode()).expect("it was just encoded");
        assert_eq!(again, manifest);
    }
}
