//! Released items that the product no longer uses. Their modules re-export them.

pub use crate::memory::Rng as Dice;
