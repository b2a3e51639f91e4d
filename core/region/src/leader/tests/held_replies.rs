//! Replies that are held while a transaction's outcome is requested.

use super::*;

/// P17: the writer may commit its size and release its lease while the reply is held, and nothing would recall it then.
#[test]
fn a_writer_is_flushed_before_a_reply_with_its_size_is_held() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let open = open_by(SessionId(5), file, LeaseKind::Exclusive);
    drive(&mut leader, &mut state, 1, open);
    let txn = TxnId {
        session: SessionId(7),
        slot: SlotUse {
            slot: 0,
            sequence: 1,
        },
        place: Place::new(Bucket(1), 0),
        began: Timestamp::default(),
    };
    let steps = vec![Step::AddLink { ino: file }];
    let prepare = Command {
        epoch: Epoch(1),
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        time: Timestamp::default(),
        unseen: Vec::new(),
        body: CommandBody::Prepare { txn, steps },
    };
    let prepared = crate::apply(&mut state, &prepare, &Bytes::new()).expect("memory");
    assert_eq!(prepared, Applied::Txn(TxnReply::Prepared));
    let stat = RequestBody::MetaQuery(MetaQuery::GetAttr { ino: file });
    let outputs = drive(&mut leader, &mut state, 2, by(SessionId(6), stat));
    assert!(
        matches!(outputs[..], [Output::Recall { .. }]),
        "{outputs:?}"
    );
}
