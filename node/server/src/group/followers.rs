//! The mounts that wait for news of a region, and must therefore learn of each change of its leader.
//!
//! A mount announces itself to every replica, because a deposed leader may be unable to notify it.

use polyfs_collections::SortedSet;
use polyfs_net::sessions::Sessions;
use polyfs_schema::ids::SessionId;
use polyfs_schema::request::{MetaQuery, Request, RequestBody};

/// The sessions that have queried a mount log at this replica.
#[derive(Default)]
pub(super) struct Followers(SortedSet<SessionId>);

impl Followers {
    pub(super) fn note(&mut self, routes: &Sessions, request: &Request) {
        if let RequestBody::MetaQuery(MetaQuery::Feed(query)) = &request.body
            && query.volume.is_mount_log()
            && self.0.insert(request.header.session)
            && self.0.len().is_power_of_two()
        {
            self.0.retain(|session| routes.reaches(*session));
        }
    }

    /// These sessions and `others`.
    pub(super) fn and(&self, others: impl Iterator<Item = SessionId>) -> SortedSet<SessionId> {
        others.chain(self.0.iter().copied()).collect()
    }
}
