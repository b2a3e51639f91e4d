//! An encrypted file tree for removable media.
