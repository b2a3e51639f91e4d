//! Tells the client which program makes each call, so that it can fence one that was replaced (P22).

use std::sync::Arc;

use polyfs_client::Client;
use polyfs_client::port::CallId;
use polyfs_client::programs::{Fact, FenceCause, Host, Program, ProgramId};

use crate::ClientHandle;
use crate::handle::Origin;

pub(crate) fn describe(client: &mut Client, id: CallId, (context, program): Origin) {
    client.set_context(id, context);
    if let Some(program) = program {
        client.set_program(id, program);
    }
}

impl ClientHandle {
    /// A handle of the same client, whose calls are this program's.
    #[must_use]
    pub fn with_program(&self, program: Arc<Program>) -> Self {
        Self(Arc::clone(&self.0), Some(program))
    }

    /// See [`Client::set_host`].
    pub fn set_host(&self, host: Arc<dyn Host>, facts: Vec<(Fact, u64)>) {
        let mut state = Some((host, facts));
        self.0.update(&mut |inner, now| {
            if let Some((host, facts)) = state.take() {
                inner.client.set_host(now, host, facts);
            }
        });
    }

    /// See [`Client::fence`].
    pub fn fence(&self, id: ProgramId, cause: &FenceCause) {
        self.0
            .update(&mut |inner, _| inner.client.fence(id, cause.clone()));
    }

    /// See [`Client::unfence`].
    pub fn unfence(&self, id: ProgramId) {
        self.0.update(&mut |inner, _| inner.client.unfence(id));
    }
}
