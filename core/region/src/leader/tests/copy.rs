//! Server-side copy at the destination's leader: duplicates, fences, limits and tokens.

use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::Level;
use polyfs_schema::request::ChunkRange;
use polyfs_schema::security::Rights;

use super::*;

const DONE: Answer = Answer::Data(Ok(DataReply::Done));

fn chunk(volume: VolumeId, number: u64) -> ChunkName {
    ChunkName {
        ino: Ino(7),
        version: polyfs_schema::volume::chunk_version(volume, 2),
        number,
    }
}

const OWN: VolumeId = VolumeId(2);

fn copy(sequence: u64, fence: u64, from: VolumeId, to: VolumeId) -> Request {
    let source = ChunkRange {
        chunk: chunk(from, 9),
        fence: Fence(0),
        offset: 0,
        len: 3,
        absent_is_hole: false,
    };
    let op = DataOp::Copy {
        chunk: chunk(to, 0),
        fence: Fence(fence),
        offset: 0,
        source,
    };
    let Input::Request { mut request, .. } = request_of(RequestBody::DataOp(op)) else {
        unreachable!("it builds a request");
    };
    request.header.slot = Some(SlotUse { slot: 0, sequence });
    request
}

struct Destination(Leader, MemKv);

impl Destination {
    fn new(level: Level) -> Self {
        let state = data_region();
        let mut leader = lead(&state);
        leader.set_level(level);
        Self(leader, state)
    }

    fn give(&mut self, input: Input) -> Option<Answer> {
        self.0.handle_input(now(1), &self.1, input).unwrap();
        let output = self.0.poll_output()?;
        if let Output::Propose {
            token,
            command,
            payload,
        } = output
        {
            let applied = crate::apply(&mut self.1, &command, &payload).unwrap();
            return self.give(Input::Applied { token, applied });
        }
        let Output::Answer { answer, .. } = output else {
            panic!("{output:?}");
        };
        Some(answer)
    }

    fn request(&mut self, sequence: u64, fence: u64) -> Option<Answer> {
        self.give(Input::request(
            Asker(1),
            None,
            copy(sequence, fence, OWN, OWN),
            Bytes::new(),
        ))
    }

    fn source_is(&mut self, bytes: Option<&'static str>) -> Answer {
        let ((token, _), bytes) = (self.0.poll_source_read().unwrap(), bytes.map(Bytes::from));
        self.give(Input::SourceRead { token, bytes }).unwrap()
    }

    fn content(&self) -> Option<Bytes> {
        self.1.read_chunk(&chunk(OWN, 0), 0, 3).unwrap()
    }
}

#[test]
fn the_first_outcome_of_a_copy_is_final() {
    for (first, outcome) in [
        (Some("old"), DONE),
        (None, Answer::Data(Err(FsError::Stale))),
    ] {
        let mut region = Destination::new(Level::BASE);
        assert_eq!((region.request(1, 0), region.request(1, 0)), (None, None));
        assert_eq!(region.source_is(first), outcome);
        assert_eq!(
            region.source_is(Some("new")),
            outcome,
            "a duplicate was applied"
        );
        assert_eq!(region.request(1, 0), Some(outcome));
        assert_eq!(region.content(), first.map(Bytes::from));
    }
}

#[test]
fn a_fenced_copy_changes_nothing() {
    let mut region = Destination::new(Level::BASE);
    region.request(1, 2);
    region.request(2, 1);
    assert_eq!(region.source_is(Some("new")), DONE);
    assert_eq!(
        region.source_is(Some("old")),
        Answer::Refused(Refusal::Fenced)
    );
    assert_eq!(region.content(), Some("new".into()));
}

#[test]
fn copies_wait_for_memory() {
    let mut region = Destination::new(Level::BASE);
    assert!((0..48).all(|_| region.request(1, 0).is_none()));
    assert_eq!(region.request(1, 0), Some(Answer::Refused(Refusal::Busy)));
}

#[test]
fn a_token_needs_both_chunks_and_write_access() {
    let other = VolumeId(3);
    for (from, to, read_only, error) in [
        (OWN, OWN, false, None),
        (other, OWN, false, Some(FsError::Access)),
        (OWN, other, false, Some(FsError::Access)),
        (OWN, OWN, true, Some(FsError::ReadOnly)),
    ] {
        let (mut region, rights) = (
            Destination::new(Level::BASE),
            Rights {
                volume: OWN,
                read_only,
            },
        );
        let answer = region.give(Input::request(
            Asker(1),
            Some(rights),
            copy(1, 0, from, to),
            Bytes::new(),
        ));
        assert_eq!(answer, error.map(|error| Answer::Data(Err(error))));
        assert_eq!(region.0.poll_source_read().is_some(), error.is_none());
    }
}

impl Destination {
    fn operation(&mut self, op: DataOp, payload: &'static str) -> Option<Answer> {
        let mut request = copy(1, 0, OWN, OWN);
        request.body = RequestBody::DataOp(op);
        self.give(Input::request(Asker(1), None, request, payload.into()))
    }
}

#[test]
fn a_clone_retries_an_unreachable_origin_but_not_a_lost_one() {
    let origin = polyfs_schema::clone::Origin {
        snapshot: polyfs_schema::snapshot::VolumeEra {
            volume: VolumeId(3),
            era: Default::default(),
        },
        ino: Ino(8),
        version: 2,
        written: true,
    };
    for (source, outcome) in [
        (None, Answer::Refused(Refusal::Busy)),
        (Some(""), Answer::Data(Err(FsError::Io))),
    ] {
        let mut region = Destination::new(Level::BASE);
        let unshare = DataOp::Unshare {
            chunk: chunk(OWN, 0),
            fence: Fence(0),
            origin,
            len: 3,
        };
        assert_eq!(region.operation(unshare, ""), None);
        assert_eq!(
            (region.source_is(source), region.content()),
            (outcome, None)
        );
    }
}
