//! Released items that the product no longer uses. Their modules re-export them.

/// The former name of [`crate::cluster::single_node`].
pub mod world {
    pub use crate::cluster::single_node::{Run, run};
}
