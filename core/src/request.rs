//! The types of the region protocol under one path. They are defined in [`crate::schema`].

pub use crate::schema::data::*;
pub use crate::schema::header::*;
pub use crate::schema::lease::*;
pub use crate::schema::meta::*;
pub use crate::schema::op_batch::*;
pub use crate::schema::request::*;
