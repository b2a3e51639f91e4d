//! The metadata cache: names and attributes. It sends no request itself.

pub(super) mod cache;
pub(super) mod hints;
pub(super) mod kernel_attrs;
mod listings;
mod name_filters;
pub(super) mod open_predictor;
pub(super) mod paths;
mod stat_predictor;
pub(super) mod views;
pub(super) mod walk_predictor;

#[cfg(test)]
mod tests;
