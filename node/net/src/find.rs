//! Finds a cluster and the addresses of its members.
//!
//! Queries the waypoints or the given nodes in rounds, and explains a failure to the operator.

use std::time::Duration;

use futures::future::{BoxFuture, join_all, select_ok};
use openraft_rt::AsyncRuntime;
use polyfs_collections::SortedSet;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::level::{Levels, UnknownLevel};
use polyfs_schema::waypoint::{Answer, Request};
use thiserror::Error;

use crate::links::cluster_at;
use crate::runtime::{NetError, Runtime, with_handshake};
use crate::waypoint::{AskError, ask};

/// The time limit for finding a cluster.
pub const FIND_DEADLINE: Duration = Duration::from_secs(4);
/// The timeout for one waypoint.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// A cluster, and some of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The members' addresses, the master's first if it is known.
    pub addresses: Vec<String>,
}

/// Why no cluster was found.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FindError {
    /// Neither a waypoint nor a node was given.
    #[error("no waypoint is configured; pass --waypoint HOST:PORT, or set POLYFS_WAYPOINT")]
    NobodyToAsk,
    /// None of the given nodes responds.
    #[error("cannot reach a node at {0}; check the address, and that polyfs node runs there")]
    NoNode(String),
    /// No waypoint responds.
    #[error(
        "cannot reach any waypoint: {}; check the address, the firewall, and that polyfs waypoint runs there",
        list(.0)
    )]
    NoWaypoint(Vec<(String, String)>),
    /// The waypoints that respond know no cluster.
    #[error("the waypoints {} know of no cluster; start a node: polyfs node --waypoint ...", .0.join(", "))]
    NoCluster(Vec<String>),
    /// A cluster is bootstrapping, or a waypoint has just started.
    #[error("the waypoints {} know of no cluster yet; try again in a few seconds", .0.join(", "))]
    NotYet(Vec<String>),
    /// A cluster existed, but none of its nodes registers any more.
    #[error("cluster {0} is registered, but all its nodes are unreachable; start its nodes again")]
    Lost(ClusterId),
    /// Members of several clusters register at the same waypoints.
    #[error(
        "several clusters use these waypoints ({}); give each its own",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Conflict(Vec<ClusterId>),
    /// This process does not know the cluster's feature level.
    #[error(transparent)]
    Level(UnknownLevel),
    /// The waypoints name members, but none is reachable.
    #[error(
        "found cluster {cluster}, but all its members are unreachable: {}; check that this machine can reach them",
        .addresses.join(", ")
    )]
    NoMember {
        /// The cluster's ID.
        cluster: ClusterId,
        /// The members' registered addresses.
        addresses: Vec<String>,
    },
    /// The waypoints or nodes reject this process's credentials.
    #[error("authentication with {address} failed: {reason}")]
    Denied {
        /// One of them.
        address: String,
        /// The cause and the fix.
        reason: &'static str,
    },
}

impl FindError {
    /// The error to report if `error` shows that the peer rejects the credentials.
    pub fn denied(address: &str, error: &NetError) -> Option<Self> {
        let NetError::Denied(reason) = *error else {
            return None;
        };
        let address = address.to_owned();
        Some(Self::Denied { address, reason })
    }
}

fn timed_out() -> NetError {
    NetError::Failed("timed out".into())
}

fn list(failures: &[(String, String)]) -> String {
    let each = failures
        .iter()
        .map(|(at, why)| format!("{at} ({why})"))
        .collect::<Vec<_>>();
    each.join(", ")
}

/// One waypoint's response or error.
type Outcome = (String, Result<Answer, String>);

/// Combines the waypoints' responses. A master takes precedence over other members, and those over all other responses.
fn combine(outcomes: Vec<Outcome>) -> Result<Found, FindError> {
    let mut members: Option<Found> = None;
    let mut masters = 0;
    let mut bad = None;
    let (mut unreachable, mut without_cluster, mut pending) = (Vec::new(), Vec::new(), false);
    for (waypoint, answer) in outcomes {
        let answer = match answer {
            Ok(answer) => answer,
            Err(why) => {
                unreachable.push((waypoint, why));
                continue;
            }
        };
        without_cluster.push(waypoint);
        match answer {
            Answer::Master {
                cluster,
                address,
                others,
            } => {
                let found = members.get_or_insert(Found {
                    cluster,
                    addresses: Vec::new(),
                });
                // Another waypoint may know a later master. Both are members, and either may be down.
                found.addresses.insert(masters, address);
                found.addresses.extend(others);
                masters += 1;
            }
            Answer::Members { cluster, addresses } => {
                let found = members.get_or_insert(Found {
                    cluster,
                    addresses: Vec::new(),
                });
                found.addresses.extend(addresses);
            }
            Answer::Conflict(clusters) => bad = Some(FindError::Conflict(clusters)),
            Answer::Lost(cluster) => bad = bad.or(Some(FindError::Lost(cluster))),
            Answer::Claimed(_) | Answer::JustStarted => pending = true,
            _ => {}
        }
    }
    if let Some(mut found) = members {
        let mut seen = SortedSet::new();
        found
            .addresses
            .retain(|address| seen.insert(address.clone()));
        return Ok(found);
    }
    match bad {
        Some(error) => Err(error),
        None if pending => Err(FindError::NotYet(without_cluster)),
        None if without_cluster.is_empty() => Err(FindError::NoWaypoint(unreachable)),
        None => Err(FindError::NoCluster(without_cluster)),
    }
}

/// Finds a cluster through waypoints or nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Finder<R> {
    runtime: R,
    waypoints: Vec<String>,
    nodes: Vec<String>,
    /// The feature levels that this process supports.
    pub known: Levels,
}

impl<R: Runtime> Finder<R> {
    /// A finder that queries waypoints.
    #[must_use]
    pub fn waypoints(runtime: R, waypoints: Vec<String>) -> Self {
        let nodes = Vec::new();
        Self {
            runtime,
            waypoints,
            nodes,
            known: Levels::BUILD,
        }
    }

    /// A finder that queries nodes at known addresses.
    #[must_use]
    pub fn nodes(runtime: R, nodes: Vec<String>) -> Self {
        let waypoints = Vec::new();
        Self {
            runtime,
            waypoints,
            nodes,
            known: Levels::BUILD,
        }
    }

    /// Uses these feature levels instead of the build's.
    #[must_use]
    pub fn knowing(self, known: Levels) -> Self {
        Self { known, ..self }
    }

    /// Retries until the cluster is found, for at most [`FIND_DEADLINE`].
    ///
    /// # Errors
    /// The error of the last round.
    pub async fn find(&self) -> Result<Found, FindError> {
        let give_up = self.runtime.now().mono + FIND_DEADLINE;
        let mut previous: Option<FindError> = None;
        loop {
            let left = give_up.since(self.runtime.now().mono);
            let error = match self.round(left).await {
                Ok(found) => return Ok(found),
                Err(error @ (FindError::NobodyToAsk | FindError::Denied { .. })) => {
                    return Err(error);
                }
                // A round that the deadline cut short does not show that the waypoints are down.
                Err(error @ FindError::NoWaypoint(_)) if left < REQUEST_TIMEOUT => {
                    previous.take().unwrap_or(error)
                }
                Err(error) => error,
            };
            if self.runtime.now().mono + PAUSE >= give_up {
                return Err(error);
            }
            tracing::info!(%error, "no cluster was found yet");
            previous = Some(error);
            self.runtime.sleep(PAUSE).await;
        }
    }

    async fn round(&self, left: Duration) -> Result<Found, FindError> {
        if self.nodes.is_empty() && self.waypoints.is_empty() {
            return Err(FindError::NobodyToAsk);
        }
        if !self.nodes.is_empty() {
            // All at once, so that unreachable nodes cannot use up the time.
            if let Some((cluster, index)) = self.first_responder(left).await? {
                let mut addresses = self.nodes.clone();
                addresses.rotate_left(index);
                return Ok(Found { cluster, addresses });
            }
        }
        if self.waypoints.is_empty() {
            return Err(FindError::NoNode(self.nodes.join(", ")));
        }
        let within = with_handshake(self.runtime.net(), REQUEST_TIMEOUT).min(left);
        let asked = self.in_some_order().into_iter().map(|waypoint| async move {
            let reply = R::Async::timeout(within, ask(&self.runtime, &waypoint, Request::Where));
            let reply = reply.await.unwrap_or_else(|_| Err(timed_out().into()));
            (waypoint, reply)
        });
        let (mut outcomes, mut denials) = (Vec::new(), Vec::new());
        for (waypoint, reply) in join_all(asked).await {
            if let Err(AskError::Net(error)) = &reply {
                denials.extend(FindError::denied(&waypoint, error));
            }
            let answer = reply.map(|reply| reply.answer);
            outcomes.push((waypoint, answer.map_err(|error| error.to_string())));
        }
        match denials.len() == outcomes.len() {
            true => Err(denials.swap_remove(0)),
            false => combine(outcomes),
        }
    }

    /// The cluster and index of the first node that responds. Boxed, because rustc cannot otherwise prove callers `Send`.
    fn first_responder(
        &self,
        within: Duration,
    ) -> BoxFuture<'static, Result<Option<(ClusterId, usize)>, FindError>> {
        let mut requests: Vec<BoxFuture<'static, Result<_, Option<FindError>>>> = Vec::new();
        for (index, address) in self.nodes.iter().cloned().enumerate() {
            let runtime = self.runtime.clone();
            requests.push(Box::pin(async move {
                let cluster = R::Async::timeout(within, cluster_at(&runtime, &address)).await;
                match cluster.unwrap_or_else(|_| Err(timed_out())) {
                    Ok(cluster) => Ok((cluster, index)),
                    Err(error) => Err(FindError::denied(&address, &error)),
                }
            }));
        }
        // If all fail, the last failure decides.
        Box::pin(futures::FutureExt::map(
            select_ok(requests),
            |first| match first {
                Ok((found, _)) => Ok(Some(found)),
                Err(denied) => denied.map_or(Ok(None), Err),
            },
        ))
    }

    fn in_some_order(&self) -> Vec<String> {
        let mut all = self.waypoints.clone();
        let count = u64::try_from(all.len()).unwrap_or(1).max(1);
        let by = self.runtime.random() % count;
        all.rotate_left(usize::try_from(by).unwrap_or(0));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ClusterId = ClusterId(1);

    fn say(answers: Vec<Result<Answer, &str>>) -> Result<Found, FindError> {
        let outcomes = answers.into_iter().enumerate();
        let outcomes =
            outcomes.map(|(at, answer)| (format!("w{at}:1"), answer.map_err(str::to_owned)));
        combine(outcomes.collect())
    }

    fn master(address: &str) -> Result<Answer, &'static str> {
        Ok(Answer::Master {
            cluster: ONE,
            address: address.into(),
            others: vec!["c:1".into()],
        })
    }

    #[test]
    fn the_master_comes_first_and_each_address_once() {
        let members = Answer::Members {
            cluster: ONE,
            addresses: vec!["a:1".into(), "b:1".into()],
        };
        let found = say(vec![Ok(members), Err("refused"), master("b:1")]).expect("it is there");
        assert_eq!(found.cluster, ONE);
        assert_eq!(found.addresses, ["b:1", "a:1", "c:1"]);
        let found = say(vec![master("a:1"), master("c:1")]).expect("it is there");
        assert_eq!(found.addresses, ["a:1", "c:1"]);
    }

    #[test]
    fn an_error_names_the_unreachable_waypoints_and_the_fix() {
        let error = say(vec![Err("refused"), Err("timed out")]).expect_err("nobody");
        let text = error.to_string();
        assert!(
            text.contains("w0:1 (refused)") && text.contains("w1:1"),
            "{text}"
        );
        assert!(text.contains("polyfs waypoint"), "{text}");
        let error = say(vec![Ok(Answer::None), Err("refused")]).expect_err("nobody");
        assert_eq!(error, FindError::NoCluster(vec!["w0:1".into()]));
        assert!(error.to_string().contains("polyfs node"), "{error}");
        let lost = say(vec![Ok(Answer::Lost(ONE)), Ok(Answer::JustStarted)]);
        assert_eq!(lost, Err(FindError::Lost(ONE)));
        let pending = say(vec![Ok(Answer::None), Ok(Answer::JustStarted)]);
        assert!(matches!(pending, Err(FindError::NotYet(_))));
    }
}
