//! Requests about the [claims of containers](polyfs_schema::task).

use polyfs_net::runtime::Runtime;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::task::{TaskReply, TaskRequest};

use crate::Access;

/// `None` if the master does not respond in time.
pub async fn request<R: Runtime>(access: &Access<R>, request: TaskRequest) -> Option<TaskReply> {
    access.await_level().await;
    if access.links().gate().level()? < Level::TASK_CLAIMS {
        return Some(TaskReply::Unsupported);
    }
    match access.ask_master(MasterRequest::Task(request)).await? {
        MasterReply::Task(reply) => Some(reply),
        _ => None,
    }
}
