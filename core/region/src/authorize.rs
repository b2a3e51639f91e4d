//! Checks a token's requests against a region's state.
//!
//! An inode never changes its volume, so a check at receipt still holds when the request is executed. A request for an inode
//! that does not exist is never passed on: another volume could create it meanwhile.

use polyfs_schema::clone::{Borrower, CloneQuery};
use polyfs_schema::error::FsError;
use polyfs_schema::footprint::{Access, Footprint};
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, Assertion, ChunkName, ChunkRead, DataOp, DataQuery, LeaseKind, MetaOp, MetaQuery,
    Refusal, Request, RequestBody,
};
use polyfs_schema::security::Rights;
use polyfs_schema::security::policy::{Target, requirement};

use super::volume_boundary::volume_of;
use super::{data, intent, privileges, session, slot};

/// The numbers that a token may give a new directory. Zero is for volume roots, and a higher one could use up the numbers of
/// a bucket that other volumes share.
const DIRECTORY_NUMBERS: core::ops::Range<u64> = 1..1 << 31;

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Allow,
    /// The request gets this response and is not executed.
    Respond(Answer),
    /// Its inode does not exist, provided that this state is current.
    Missing,
    /// Allowed if the file's fence is at least this. A read raises its chunk's fence, and a false one would lock out all mounts.
    VerifyFence(Ino, Fence),
    /// Allowed if this query succeeds: the request reads another volume's chunk for a cloned file.
    VerifyBorrowed(CloneQuery),
}

pub(super) fn check(
    state: &dyn KvRead,
    rights: Rights,
    request: &Request,
) -> Result<Verdict, KvError> {
    if session::is_over(state, request.header.session)? {
        return Ok(Verdict::Respond(Answer::Refused(Refusal::SessionEnded)));
    }
    if let RequestBody::DataQuery(DataQuery::ReadBorrowed { read, borrower, .. }) =
        *request.body.plain()
        && let Some(snapshot) = request.body.snapshot()
    {
        return Ok(Verdict::VerifyBorrowed(CloneQuery::Borrows {
            volume: rights.volume,
            borrower,
            snapshot,
            chunk: read.chunk,
        }));
    }
    if let RequestBody::InEra(era, body) | RequestBody::AtSnapshot(era, body) = &request.body {
        let plain = Request {
            header: request.header.clone(),
            body: (**body).clone(),
        };
        return Ok(match request.body.snapshot() {
            _ if is_foreign(rights, era.volume) => deny(&plain, FsError::Access),
            // The read itself is confined to the snapshot's volume.
            Some(_) if requirement(body).0 == Access::Read => Verdict::Allow,
            Some(_) => deny(&plain, FsError::NotPermitted),
            None if rights.read_only => deny(&plain, FsError::ReadOnly),
            None => check(state, rights, &plain)?,
        });
    }
    if let RequestBody::MetaQuery(MetaQuery::Feed(query)) = &request.body {
        return Ok(match is_foreign(rights, query.volume.logged_volume()) {
            true => deny(request, FsError::NotPermitted),
            false => Verdict::Allow,
        });
    }
    let verdict = match requirement(&request.body) {
        (Access::Cluster, _) => Ok(deny(request, FsError::NotPermitted)),
        (Access::Write, _) if rights.read_only && !planted!("read_only_token_writes") => {
            Ok(deny(request, FsError::ReadOnly))
        }
        (_, Target::None) => Ok(Verdict::Allow),
        (_, Target::Chunk(chunk)) => check_chunk(state, rights, request, chunk),
        (_, Target::Inodes(inodes)) => check_inodes(state, rights, request, &inodes),
    }?;
    if verdict == Verdict::Allow && privileges::are_needed(state, &request.body)? {
        // A retried operation may have needed none when it succeeded.
        let earlier = slot::recorded(state, request.header.session, request.header.slot)?;
        return Ok(earlier.map_or_else(|| deny(request, FsError::NotPermitted), Verdict::Respond));
    }
    Ok(verdict)
}

fn deny(request: &Request, error: FsError) -> Verdict {
    let is_data = matches!(
        request.body,
        RequestBody::DataQuery(_) | RequestBody::DataOp(_)
    );
    Verdict::Respond(match is_data {
        true => Answer::Data(Err(error)),
        false => Answer::Meta(Err(error)),
    })
}

fn is_foreign(rights: Rights, volume: VolumeId) -> bool {
    volume != rights.volume && !planted!("token_crosses_volumes")
}

fn check_chunk(
    state: &dyn KvRead,
    rights: Rights,
    request: &Request,
    chunk: ChunkName,
) -> Result<Verdict, KvError> {
    let reads_foreign = matches!(request.body, RequestBody::DataOp(DataOp::Copy { source, .. })
        if is_foreign(rights, source.chunk.volume()));
    if reads_foreign || is_foreign(rights, chunk.volume()) {
        return Ok(deny(request, FsError::Access));
    }
    // A chunk that has data takes nothing from its origin.
    if let RequestBody::DataOp(DataOp::Unshare { origin, .. }) = request.body
        && !data::chunk(state, &chunk)?.is_some_and(|it| it.written)
    {
        return Ok(Verdict::VerifyBorrowed(CloneQuery::Borrows {
            volume: rights.volume,
            borrower: Borrower {
                ino: chunk.ino,
                at: None,
            },
            snapshot: origin.snapshot,
            chunk: origin.chunk(chunk.number),
        }));
    }
    if let Some(ChunkRead { fence, .. }) = request.body.chunk_read()
        && rights.read_only
        && fence > data::chunk(state, &chunk)?.map_or(Fence(0), |stored| stored.fence)
    {
        return Ok(Verdict::VerifyFence(chunk.ino, fence));
    }
    Ok(Verdict::Allow)
}

fn check_inodes(
    state: &dyn KvRead,
    rights: Rights,
    request: &Request,
    inodes: &[Ino],
) -> Result<Verdict, KvError> {
    let mut first_exists = false;
    for (index, ino) in inodes.iter().enumerate() {
        match owner(state, *ino)? {
            Some(volume) if is_foreign(rights, volume) => {
                return Ok(deny(request, FsError::Access));
            }
            Some(_) => first_exists |= index == 0,
            // A batch's file and directory are each the first key of an operation.
            None if matches!(request.body, RequestBody::MetaOp(MetaOp::Batch(_))) => {
                first_exists = false
            }
            None => {}
        }
    }
    if !first_exists {
        // A retried operation may have succeeded before its inode was deleted.
        let earlier = slot::recorded(state, request.header.session, request.header.slot)?;
        return Ok(earlier.map_or(Verdict::Missing, Verdict::Respond));
    }
    if let RequestBody::MetaOp(op) = &request.body
        // Apply checks the number of any other inode.
        && let Footprint { home: Some(home), counts_subdirs: true, .. } = op.footprint()
        && !is_reservable(home)
    {
        // The client then reserves a number in another bucket.
        return Ok(Verdict::Respond(Answer::Refused(Refusal::Changed)));
    }
    Ok(Verdict::Allow)
}

/// Whether `MetaOp::Reserve` could have returned this number: it uses only the first cell of a bucket.
fn is_reservable(home: Ino) -> bool {
    let (place, number) = (home.place(), home.0 & u64::from(u32::MAX));
    Places::ALL.contains(place) && !place.cuts_bucket() && DIRECTORY_NUMBERS.contains(&number)
}

/// The volume of an inode here. A new directory counts from its intent on, because its mkdir may have returned already.
fn owner(state: &dyn KvRead, ino: Ino) -> Result<Option<VolumeId>, KvError> {
    match volume_of(state, ino)? {
        None => intent::volume_of_pending(state, ino),
        found => Ok(found),
    }
}

/// Limits the leases that a token asserts to a new leader to those that it could have been granted.
///
/// # Errors
/// When the state cannot be read.
pub fn restrict_assertion(
    state: &dyn KvRead,
    rights: Rights,
    assertion: &mut Assertion,
) -> Result<(), KvError> {
    for mut hold in core::mem::take(&mut assertion.holds) {
        if rights.read_only || privileges::is_privileged(state, hold.ino)? {
            hold.kind = LeaseKind::Shared;
        }
        if volume_of(state, hold.ino)? == Some(rights.volume) {
            assertion.holds.push(hold);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::place::{PLACES, Place};

    #[test]
    fn a_new_directory_needs_a_reservable_number() {
        assert!(is_reservable(Ino::new(Place(256), 1)));
        for (place, number) in [(256, 0), (256, u32::MAX), (257, 1), (PLACES, 1)] {
            assert!(!is_reservable(Ino::new(Place(place), number)));
        }
    }
}
