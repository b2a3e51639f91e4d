//! Makes an existing volume exclusive, as a container's options ask. Docker passes options to the plugin only for a new volume.

use polyfs_supervisor::volumes::{self, Cause, Failure};

use crate::host_dir::HostDir;

/// Whether the cluster has the volume, and admits several writers to it.
pub(crate) async fn is_shared(dir: &HostDir, volume: &str) -> Result<bool, Failure> {
    let found = volumes::find(dir, volume).await?;
    Ok(found.is_some_and(|volume| !volume.exclusive))
}

/// Returns the reason if the cluster refuses. An outage is an error.
pub(crate) async fn convert(dir: &HostDir, volume: &str) -> Result<Option<String>, Failure> {
    let words = ["volume", "set", "--json", "--exclusive=true", "--", volume];
    match volumes::change(dir, &words.map(String::from)).await {
        Ok(_) => {
            tracing::info!(
                volume,
                "made the volume exclusive, as a container's options ask"
            );
            Ok(None)
        }
        Err(failure) => refusal(failure).map(Some),
    }
}

fn refusal(failure: Failure) -> Result<String, Failure> {
    match failure.cause {
        Cause::Mounted | Cause::Refused => Ok(failure.why),
        _ => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_not_a_refusal() {
        let refusal = |json| refusal(serde_json::from_str(json).unwrap());
        let several = refusal(r#"{"code":"mounted","why":"two writers"}"#);
        assert_eq!(several.unwrap(), "two writers");
        assert!(refusal(r#"{"code":"unavailable","why":"no master"}"#).is_err());
    }
}
