//! Sends requests about the [claims of containers](polyfs_schema::task) to the master, through the installed binary.

use std::time::Duration;

use anyhow::Result;
use polyfs_schema::task::{TaskReply, TaskRequest};

use crate::command;
use crate::host_dir::HostDir;

const TIMEOUT: Duration = Duration::from_secs(25);
const USAGE_EXIT_CODE: i32 = 2;

/// After an error the request may have taken effect.
pub(crate) async fn request(dir: &HostDir, request: &TaskRequest) -> Result<TaskReply> {
    let json = serde_json::to_string(request)?;
    let output = command::output(dir, &["docker", "task-request", &json], TIMEOUT).await?;
    // The binary was rolled back to a release without the command.
    if output.status.code() == Some(USAGE_EXIT_CODE)
        && String::from_utf8_lossy(&output.stderr).contains("unrecognized subcommand")
    {
        return Ok(TaskReply::Unsupported);
    }
    Ok(serde_json::from_slice(&command::checked(output)?)?)
}
