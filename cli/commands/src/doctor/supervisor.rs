//! Checks the node that an agent runs on this host. The cluster knows nothing of one that has never started.

use polyfs_schema::host::Installation;
use polyfs_supervisor::local_host::LocalHost;

use crate::advice::Remedy;
use crate::problems::Finding;
use crate::problems::code::Code;

pub(super) async fn check() -> Option<Finding> {
    let host = LocalHost::detect()?;
    // A recovery stops the node, and a start would abandon it.
    if host.dir().is_recovering() {
        return None;
    }
    if host.is_stopped() {
        return Some(stopped(&host.installation()));
    }
    Some(failed(&host.failure().await?, &host.installation()))
}

fn stopped(installation: &Installation) -> Finding {
    let text = "this host's node is stopped for maintenance";
    let remedy = Remedy::start_stopped_node(installation);
    Code::LocalNodeStopped.warning(text.into(), remedy)
}

fn failed(reason: &str, installation: &Installation) -> Finding {
    let remedy =
        Remedy::ReadLogs("Fix the cause; it is restarted by itself. Its log has the details:");
    let finding = Code::LocalNodeFailed.error(format!("on this host, {reason}"), remedy);
    finding.on(Some(installation.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::advice::Advisor;

    #[test]
    fn a_failing_node_is_an_error_and_a_stopped_one_a_warning() {
        let installation = Installation::Kubernetes {
            dir: "/d".into(),
            namespace: "fs".into(),
        };
        let json =
            json!(failed("the node failed: no space", &installation).problem(&Advisor::default()));
        assert_eq!(json["severity"], "error");
        assert_eq!(json["message"], "on this host, the node failed: no space");
        assert!(
            json["command"]
                .as_str()
                .unwrap()
                .starts_with("kubectl -n fs logs")
        );
        let json = json!(stopped(&installation).problem(&Advisor::default()));
        assert_eq!(json["severity"], "warning");
        assert_eq!(json["command"], "sudo /d/polyfs kubernetes start");
    }
}
