//! Released items that the product no longer uses. Their modules re-export them.

pub use crate::limits::{
    BOOTSTRAP_ROUNDS as FOUNDING_ROUNDS, HANDSHAKE_BYTES_MAX as GREETING_BYTES_MAX,
    HANDSHAKES_MAX as GREETINGS_MAX,
};
