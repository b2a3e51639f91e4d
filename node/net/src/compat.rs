//! Released items that the product no longer uses. Their modules re-export them.

pub use crate::sessions::Route as Way;
