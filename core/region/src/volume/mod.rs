//! Volumes inside a metadata region: their boundaries, their roots and purges, and what they are charged.

pub(super) mod boundary;
pub(super) mod charge;
pub(super) mod lifecycle;
#[cfg(test)]
mod tests;
