//! One-way and two-way synchronisation of file trees.
