//! The only way in for a token's calls. Confirms with the master that the token owns the session that a call names.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_master::session_owners::{Admission, SessionOwners};
use polyfs_master::state::tokens;
use polyfs_net::conn::{Answerer, Conn};
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Route;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Call, Refused, Reply};
use polyfs_region::restrict_assertion;
use polyfs_schema::admin;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::{Answer, Refusal, RequestBody};
use polyfs_schema::security::policy::{Permission, permission};
use polyfs_schema::security::{PublicKey, Rights, TokenRequest, TokenResponse};
use polyfs_schema::shard::ShardError;
use polyfs_schema::snapshot::VolumeEra;

use crate::context::Context;
use crate::erasure::shards::service::ShardService;
use crate::groups::Groups;
use crate::master::Master;
use crate::master_client::MasterClient;
use crate::node_metrics::NodeMetrics;
use crate::token_eras::{EraUse, TokenEras, Verdict};

/// A call from a token's connection.
pub(crate) struct TokenCall {
    pub(crate) from: Arc<Conn>,
    pub(crate) body: Call,
    pub(crate) payload: Bytes,
    pub(crate) answer: Answerer,
}

impl TokenCall {
    fn refuse(self, why: Refused) {
        (self.answer)(Reply::Refused(why), Bytes::new());
    }

    /// To a token, every session but its own live ones has ended.
    fn refuse_session(self) {
        let reply = match self.body {
            Call::Request(_) => Reply::Answer(Answer::Refused(Refusal::SessionEnded)),
            Call::Master(
                MasterRequest::Renew { .. }
                | MasterRequest::RenewWithSettings { .. }
                | MasterRequest::SetPatient { .. }
                | MasterRequest::CloseSession { .. },
            ) => Reply::Master(MasterReply::SessionOver),
            _ => Reply::Refused(Refused::NotYours),
        };
        (self.answer)(reply, Bytes::new());
    }
}

/// The gateway of one node.
pub(crate) struct Gateway<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    sessions: Arc<Sessions>,
    metrics: Arc<NodeMetrics>,
    shards: Arc<ShardService<R>>,
    master: Arc<Master<R>>,
    owners: Mutex<SessionOwners<TokenCall>>,
    eras: TokenEras,
}

impl<R: Runtime> Gateway<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        sessions: &Arc<Sessions>,
        metrics: &Arc<NodeMetrics>,
        shards: &Arc<ShardService<R>>,
        master: &Arc<Master<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            sessions: Arc::clone(sessions),
            metrics: Arc::clone(metrics),
            shards: Arc::clone(shards),
            master: Arc::clone(master),
            owners: Mutex::default(),
            eras: TokenEras::default(),
        })
    }

    pub(crate) fn call(self: &Arc<Self>, token: PublicKey, call: TokenCall) {
        let session = match permission(token, &call.body) {
            Permission::Granted => return self.dispatch(token, None, call),
            Permission::InSession(session) => session,
            Permission::Denied => {
                tracing::warn!(%token, "refused a request that needs the cluster secret");
                return call.refuse(Refused::NotYours);
            }
        };
        let admission = self
            .owners
            .lock()
            .admit(token, session, call.payload.len(), call);
        match admission {
            Admission::Confirmed(rights, call) => self.dispatch(token, Some(rights), call),
            Admission::AskMaster => self
                .context
                .runtime()
                .spawn(Arc::clone(self).confirm(token, session)),
            Admission::Queued => {}
            Admission::Overloaded(call) => call.refuse(Refused::Overloaded),
        }
    }

    /// The token's rights in the session; `None` if the master is unreachable.
    async fn look_up(&self, token: PublicKey, session: SessionId) -> Option<Option<Rights>> {
        // Ownership never changes, so a follower's state can confirm it while the master fails over.
        let local = self.master.leader().state();
        let session = Some(session);
        if let Some(rights) = local.and_then(|state| tokens::rights(&state, token, session)) {
            return Some(Some(rights));
        }
        let request = admin::Request::Token(TokenRequest::Rights { token, session });
        match self
            .master_client
            .ask_master(MasterRequest::Operator(request))
            .await?
        {
            MasterReply::Operator(admin::Answer::Token(TokenResponse::Rights(rights))) => {
                Some(rights)
            }
            _ => None,
        }
    }

    async fn confirm(self: Arc<Self>, token: PublicKey, session: SessionId) {
        let response = self.look_up(token, session).await;
        let calls = self
            .owners
            .lock()
            .resolve(token, session, response.flatten());
        for call in calls.into_iter().filter(|call| call.from.is_open()) {
            match response {
                Some(Some(rights)) => self.dispatch(token, Some(rights), call),
                Some(None) => call.refuse_session(),
                // The master is unreachable, so the mount retries.
                None => call.refuse(Refused::Overloaded),
            }
        }
    }

    /// The reply to a call that names an era which its token may not use, or not yet. A hidden snapshot looks removed.
    fn refuse_era(&self, call: &Call, Rights { volume, .. }: Rights) -> Option<Reply> {
        let verdict = |wanted| self.eras.check(self.master.leader(), wanted);
        if let Call::Shard(request) = call {
            let era = request.token_access()?.0.borrows?.0.at?;
            return match verdict(EraUse::Read(VolumeEra { volume, era })) {
                Verdict::Allowed => None,
                Verdict::Unknown => Some(Reply::Shard(Err(ShardError::Unavailable))),
                Verdict::Denied => Some(Reply::Shard(Err(ShardError::Denied))),
            };
        }
        let Call::Request(request) = call else {
            return None;
        };
        let is_data = matches!(request.body.plain(), RequestBody::DataQuery(_));
        Some(Reply::Answer(
            match verdict(EraUse::of(&request.body, volume)?) {
                Verdict::Allowed => return None,
                Verdict::Unknown => Answer::Refused(Refusal::Busy),
                Verdict::Denied if is_data => Answer::Data(Err(FsError::Stale)),
                Verdict::Denied => Answer::Meta(Err(FsError::Stale)),
            },
        ))
    }

    fn dispatch(&self, token: PublicKey, rights: Option<Rights>, call: TokenCall) {
        if let Some(refusal) = rights.and_then(|it| self.refuse_era(&call.body, it)) {
            return (call.answer)(refusal, Bytes::new());
        }
        let TokenCall {
            from,
            body,
            payload,
            answer,
        } = call;

        match (body, rights) {
            (Call::Request(request), Some(rights)) => {
                self.sessions
                    .heard(request.header.session, &Route::Conn(from));
                match self.groups.group(request.header.group) {
                    Some(group) => group.request_as(Some(rights), request, payload, answer),
                    None => answer(self.groups.reply_without_replica(&request), Bytes::new()),
                }
            }
            (Call::RenewLeases(mut frame), Some(rights)) => {
                self.sessions.heard(frame.session, &Route::Conn(from));
                frame.assertions.retain_mut(|assertion| {
                    self.groups
                        .replica(assertion.to.group)
                        .is_some_and(|replica| {
                            let state = replica.state();
                            state.descriptor().is_some()
                                && state
                                    .read(|state| restrict_assertion(state, rights, assertion))
                                    .is_ok()
                        })
                });
                self.groups.renew_leases(&frame, answer);
            }
            (Call::Master(request), _) => {
                // The master needs a route for its notices.
                if let Some(session) = request.renewed_session() {
                    self.sessions
                        .heard(session, &Route::Conn(Arc::clone(&from)));
                }
                match from.mount_info().get() {
                    Some(mount) => {
                        self.master
                            .request_as(Some(token), mount.clone(), request, answer)
                    }
                    None => answer(Reply::NotMaster { leader: None }, Bytes::new()),
                }
            }
            (call @ Call::ReportMount(_), Some(_)) => {
                let now = self.context.runtime().now().mono;
                answer(self.metrics.respond(now, &from, call), Bytes::new())
            }
            (Call::Shard(request), Some(rights)) => {
                self.shards.serve_token(rights, request, answer)
            }
            (Call::Members, _) => answer(
                Reply::Members(self.master_client.members()),
                self.context.links().gate().announcement(),
            ),
            _ => answer(Reply::Refused(Refused::NotYours), Bytes::new()),
        }
    }
}
