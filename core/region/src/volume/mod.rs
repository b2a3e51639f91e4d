//! Volumes inside a metadata region: their roots and purges.

pub(super) mod lifecycle;
#[cfg(test)]
mod tests;
