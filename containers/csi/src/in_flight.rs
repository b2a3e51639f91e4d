//! Admits one call at a time for each volume or path.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::status::{Code, Result};

/// The keys of the calls in progress.
#[derive(Clone, Default)]
pub(crate) struct InFlight(Arc<Mutex<BTreeSet<String>>>);

/// Frees its key on drop.
pub(crate) struct Guard(InFlight, String);

impl InFlight {
    /// Fails with ABORTED while another call has the key. The caller then retries.
    pub(crate) fn enter(&self, key: &str) -> Result<Guard> {
        match self.0.lock().insert(key.into()) {
            true => Ok(Guard(self.clone(), key.into())),
            false => Err(Code::Aborted.with(format!("an earlier call for {key} is in progress"))),
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_call_does_not_free_the_key() {
        let calls = InFlight::default();
        let first = calls.enter("a").unwrap();
        assert!(calls.enter("a").is_err() && calls.enter("a").is_err());
        assert!(calls.enter("b").is_ok());
        drop(first);
        assert!(calls.enter("a").is_ok());
    }
}
