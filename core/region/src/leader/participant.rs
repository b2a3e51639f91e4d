//! Starts the requests that other regions send about a transaction: prepare, finish, and the query for its outcome (P7).

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::early::ReplyMode;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::{Header, Refusal, Request, RequestBody};
use polyfs_schema::txn::TxnRequest;

use super::leases::context::LeaseContext;
use super::operations;
use super::parts::Parts;
use super::pending::{Operation, Query, Recipient};
use super::port::Asker;

pub(super) fn start(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    asker: Asker,
    header: Header,
    request: TxnRequest,
) -> Result<(), KvError> {
    let body = match request {
        TxnRequest::Prepare { txn, steps } | TxnRequest::PrepareInEra { txn, steps, .. } => {
            CommandBody::Prepare { txn, steps }
        }
        TxnRequest::Finish {
            txn,
            decision,
            places,
        } => CommandBody::Finish {
            txn,
            decision,
            places,
        },
        outcome @ TxnRequest::Outcome { .. } => {
            let body = RequestBody::Txn(outcome);
            cx.env
                .schedule_query(Query::new(asker, Request { header, body }));
            return Ok(());
        }
    };
    // A duplicate must not wait longer than its original, for a view recall for example. After the end of the transaction it
    // would leave intents again, and the commit would be applied twice.
    if let Some(former) = operations::join(cx.env, asker, &|other| other.body == body) {
        cx.env.refuse(former, Refusal::Busy);
        return Ok(());
    }
    let operation = Operation {
        recipient: Recipient::Client(asker),
        header,
        body,
        payload: Bytes::new(),
        joined: false,
        mode: ReplyMode::Committed,
    };
    operations::propose(parts, cx, operation, Vec::new())
}
