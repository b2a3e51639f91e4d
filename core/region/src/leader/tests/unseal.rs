//! Writes that meet sealed chunks: order, retries, failures and limits.

use polyfs_schema::erasure::{ErasureOp, ErasureReply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::kv::KvRead as _;

use super::*;
use crate::leader::unseal::UNSEALS_MAX;

const DONE: Answer = Answer::Data(Ok(DataReply::Done));
const BUSY: Answer = Answer::Refused(Refusal::Busy);
const BLOCK: &str = "sealed";

fn chunk(number: u8) -> ChunkName {
    ChunkName {
        ino: Ino(7),
        version: 1,
        number: number.into(),
    }
}

struct Region(Leader, MemKv);

impl Region {
    fn with_blocks(count: u8) -> Self {
        let state = data_region();
        let mut region = Self(lead(&state), state);
        for number in 0..count {
            region.write(None, number, 0, BLOCK);
            region.seal(number);
        }
        region
    }

    fn seal(&mut self, number: u8) {
        let (chunks, nodes) = (vec![chunk(number)], [1, 2, 3, 4].map(NodeId));
        self.commit(ErasureOp::MarkIdle {
            chunks: chunks.clone(),
        });
        let begun = self.commit(ErasureOp::BeginSeal {
            chunks,
            nodes: nodes.into(),
        });
        let [Answer::Data(Ok(DataReply::Erasure(ErasureReply::Begun { attempt, .. })))] = begun[..]
        else {
            panic!("{begun:?}");
        };
        let (layout, _) =
            polyfs_erasure::encode(&self.content(number), attempt, 2, &nodes).unwrap();
        self.commit(ErasureOp::Seal {
            blocks: vec![(chunk(number), layout)],
        });
    }

    /// Applies all proposals in order, and returns the responses.
    fn give(&mut self, input: Input) -> Vec<Answer> {
        self.0.handle_input(now(1), &self.1, input).unwrap();
        let mut answers = Vec::new();
        while let Some(output) = self.0.poll_output() {
            if let Output::Propose {
                token,
                command,
                payload,
            } = output
            {
                let applied =
                    crate::apply_at(&mut self.1, self.0.level(), &command, &payload).unwrap();
                self.0
                    .handle_input(now(1), &self.1, Input::Applied { token, applied })
                    .unwrap();
            } else if let Output::Answer { answer, .. } = output {
                answers.push(answer);
            }
        }
        answers
    }

    fn commit(&mut self, op: ErasureOp) -> Vec<Answer> {
        self.give(request_of(RequestBody::DataOp(DataOp::Erasure(op))))
    }

    fn write(
        &mut self,
        slot: Option<u8>,
        number: u8,
        offset: u32,
        text: &'static str,
    ) -> Vec<Answer> {
        let op = DataOp::Write {
            chunk: chunk(number),
            fence: Fence(0),
            offset,
        };
        let Input::Request { mut request, .. } = request_of(RequestBody::DataOp(op)) else {
            unreachable!("it builds a request");
        };
        request.header.slot = slot.map(|slot| SlotUse { slot, sequence: 1 });
        self.give(Input::request(Asker(1), None, request, text.into()))
    }

    fn block_is(&mut self, text: Option<&'static str>) -> Vec<Answer> {
        let ((token, _), bytes) = (self.0.poll_source_read().unwrap(), text.map(Bytes::from));
        self.give(Input::SourceRead { token, bytes })
    }

    fn content(&self, number: u8) -> Bytes {
        self.1.read_chunk(&chunk(number), 0, 6).unwrap().unwrap()
    }
}

#[test]
fn writes_keep_their_order_behind_one_unseal() {
    let mut region = Region::with_blocks(1);
    assert_eq!(region.write(Some(0), 0, 0, "11"), []);
    assert_eq!(
        region.write(Some(1), 0, 0, "222222"),
        [],
        "a write overtook an unseal"
    );
    assert_eq!(region.write(Some(2), 0, 5, "3"), []);
    assert_eq!(
        region.write(Some(0), 0, 0, "11"),
        [BUSY],
        "a retry replaces its original"
    );
    assert_eq!(region.block_is(Some(BLOCK)), [DONE; 3]);
    assert_eq!(region.content(0), "222223");

    region.seal(0);
    assert_eq!(
        region.write(Some(0), 0, 0, "11"),
        [DONE],
        "a late duplicate"
    );
    assert_eq!(region.write(Some(3), 0, 0, "444444"), [DONE]);
    assert_eq!(region.0.poll_source_read(), None);
}

#[test]
fn a_failed_unseal_leaves_the_write_to_be_retried() {
    let mut region = Region::with_blocks(1);
    for (read, is_full, answer) in [
        (None, false, BUSY),
        (Some("broken"), false, BUSY),
        (Some(BLOCK), true, BUSY),
        (Some(BLOCK), false, DONE),
    ] {
        assert_eq!(region.write(Some(0), 0, 0, "h"), []);
        region.0.set_disk_full(is_full);
        assert_eq!(region.block_is(read), [answer]);
    }
    assert_eq!(region.content(0), "healed");
}

#[test]
fn a_lost_block_fails_a_partial_write_but_can_be_replaced() {
    let mut region = Region::with_blocks(1);
    assert_eq!(region.write(Some(0), 0, 0, "h"), []);
    assert_eq!(region.write(Some(1), 0, 0, "healed"), []);
    let lost = Answer::Data(Err(FsError::Io));
    assert_eq!(region.block_is(Some("")), [lost, BUSY]);
    assert_eq!(region.write(Some(1), 0, 0, "healed"), [DONE]);
    assert_eq!(region.content(0), "healed");
}

#[test]
fn an_unseal_does_not_revive_a_deleted_chunk() {
    let mut region = Region::with_blocks(1);
    region.write(Some(0), 0, 0, "h");
    assert_eq!(
        region.give(request_of(RequestBody::DataOp(DataOp::delete(
            vec![chunk(0)],
            &[]
        )))),
        [DONE]
    );
    assert_eq!(region.block_is(Some(BLOCK)), [BUSY]);
    assert_eq!(region.1.read_chunk(&chunk(0), 0, 6), Ok(None));
}

#[test]
fn a_write_to_several_chunks_is_declined_while_one_is_sealed() {
    let mut region = Region::with_blocks(1);
    let scatter = |region: &mut Region| {
        let op = DataOp::ScatterChunks {
            chunk: chunk(1),
            fence: Fence(0),
            parts: vec![(0, 1)],
            others: vec![(chunk(0), vec![(5, 1)])],
        };
        let Input::Request { request, .. } = request_of(RequestBody::DataOp(op)) else {
            unreachable!("it builds a request");
        };
        region.give(Input::request(Asker(1), None, request, "xr".into()))
    };
    let declined = Answer::Refused(Refusal::Changed);
    assert_eq!(
        scatter(&mut region),
        [declined],
        "it would be retried forever"
    );
    assert_eq!(region.1.read_chunk(&chunk(1), 0, 1), Ok(None));
    assert_eq!(region.write(Some(0), 0, 0, "h"), []);
    assert_eq!(scatter(&mut region), [BUSY]);
    assert_eq!(region.block_is(Some(BLOCK)), [DONE]);
    assert_eq!(scatter(&mut region), [DONE]);
    assert_eq!(region.content(0), "healer");
}

#[test]
fn unseals_are_bounded() {
    let limit = u8::try_from(UNSEALS_MAX).unwrap();
    let mut region = Region::with_blocks(limit + 1);
    assert!((0..limit).all(|it| region.write(Some(it), it, 0, "h").is_empty()));
    assert_eq!(region.write(Some(limit), limit, 0, "h"), [BUSY]);
    assert_eq!(region.block_is(Some(BLOCK)), [DONE]);
    assert_eq!(region.write(Some(limit), limit, 0, "h"), []);
}
