//! Sealed blocks against a byte model.
