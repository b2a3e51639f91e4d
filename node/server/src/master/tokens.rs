//! The master's handling of token requests.

use polyfs_master::entry::{Entry, Reply};
use polyfs_master::operator::Answer;
use polyfs_master::state::{MasterState, tokens};
use polyfs_net::runtime::Runtime;
use polyfs_schema::security::{TokenEntry, TokenRequest, TokenResponse};

use crate::master::leader::MasterLeader;

/// `state` was read after a read index. `None` if this node no longer leads.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    state: &MasterState,
    request: TokenRequest,
) -> Option<Answer> {
    let at = master.context.runtime().now().wall;
    let refuse = |why: String| Some(Answer::Refused(why));
    let response = match request {
        TokenRequest::List => TokenResponse::List(tokens::list(state)),
        TokenRequest::Rights { token, session } => {
            TokenResponse::Rights(tokens::rights(state, token, session))
        }
        TokenRequest::VolumeName(token) => {
            TokenResponse::VolumeName(tokens::volume_name(state, token).map(Into::into))
        }
        TokenRequest::Create(token) => {
            let volume = token.volume.clone();
            let entry = Entry::Token(TokenEntry::Create { token, at });
            match master.propose_dated(&[entry]).await? {
                Reply::Done => TokenResponse::Created,
                Reply::TooLarge => {
                    return refuse(format!(
                        "the limit of {} tokens is reached; a revoked token counts for another hour",
                        tokens::TOKENS_MAX
                    ));
                }
                _ => {
                    return refuse(format!(
                        "there is no volume {volume}; see `polyfs volume list`"
                    ));
                }
            }
        }
        TokenRequest::Revoke(token) => {
            if tokens::rights(state, token, None).is_some() {
                let entry = Entry::Token(TokenEntry::Revoke { token, at });
                master.propose_dated(&[entry]).await?;
            }
            let state = master.state()?;
            let mut sessions_left = 0;
            for session in tokens::sessions(&state, token) {
                master.stop_renewing(session);
                sessions_left += 1;
            }
            let followers_refuse = master.with_term(|it, now| {
                it.ends.hurry();
                it.ends.followers_refuse(now.mono, &state, token)
            })?;
            if sessions_left == 0 && !followers_refuse {
                // The command polls until none is left.
                sessions_left = 1;
            }
            TokenResponse::Revoked { sessions_left }
        }
    };
    Some(Answer::Token(response))
}
