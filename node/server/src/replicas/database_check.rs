//! Verifies, after a start, the pages of the database that nothing has read yet.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};

use crate::context::Context;

/// Elections and catching up get the disk first.
const DELAY: Duration = Duration::from_secs(30);
const STEP_PAGES: usize = 256;
/// Each step is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 3;

pub(crate) async fn run<R: Runtime>(context: Arc<Context<R>>) {
    let (runtime, db) = (context.runtime(), context.state().db());
    if db.unverified_pages() == 0 {
        return;
    }
    runtime.sleep(DELAY).await;
    while db.unverified_pages() > 0 {
        let (db, began) = (db.clone(), runtime.now().mono);
        let step = runtime.blocking(Lane::Read, move || db.verify_pages(STEP_PAGES));
        if let Err(error) = step.await {
            context.health().node_failed(&error);
            return;
        }
        runtime
            .sleep(runtime.now().mono.since(began) * PAUSE_FACTOR)
            .await;
    }
    tracing::info!(bytes = db.database_bytes().ok(), "the database is verified");
}
