//! The released names of levels that each enable several unrelated features.

use super::Level;

impl Level {
    /// Level 8.
    #[deprecated(note = "use the feature's constant, such as `LOST_RANGES`")]
    pub const INTEGRITY: Self = Self(8);
    /// Level 9.
    #[deprecated(note = "use the feature's constant, such as `POOLS`")]
    pub const OPERATIONS: Self = Self(9);
}
