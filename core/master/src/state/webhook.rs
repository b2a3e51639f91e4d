//! Applies changes to the record of the [webhook](polyfs_schema::webhook).

use polyfs_schema::messages::{Action, Name};
use polyfs_schema::webhook::WebhookChange;

use super::MasterState;
use crate::entry::Reply;
use crate::settings::{OFF, ON, WEBHOOK};

/// The event of a new URL does not contain it.
pub(super) fn apply(state: &mut MasterState, change: WebhookChange) -> Reply {
    let generation = state.webhook.generation;
    state.webhook.apply(change);
    if state.webhook.generation != generation {
        let value = state.webhook.url.as_ref().map_or(OFF, |_| ON).into();
        let name = Name(WEBHOOK.into());
        state.record_admin_event(&Action::SettingChanged { name, value });
    }
    Reply::Done
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use polyfs_schema::webhook::{Notice, PostResult, WebhookUrl};

    use super::*;
    use crate::entry::Entry;
    use crate::state::tests::bootstrapped;

    #[test]
    fn a_repeated_change_has_no_effect_and_a_new_url_starts_afresh() {
        let mut state = bootstrapped();
        let set = |url: &str| WebhookChange::SetUrl(Some(WebhookUrl(url.into())));
        let posted = WebhookChange::Posted(PostResult {
            generation: 1,
            began: vec![Notice::default()],
            ..PostResult::default()
        });
        for (change, open) in [
            (set("http://hidden/a"), 0),
            (posted.clone(), 1),
            (posted.clone(), 1),
            (set("http://hidden/a"), 1),
            (set("http://hidden/b"), 0),
            (posted, 0),
        ] {
            state.apply(Entry::Webhook(change));
            state = MasterState::from_pieces(state.pieces()).unwrap();
            assert_eq!(state.webhook.open.len(), open);
            assert!(!format!("{state:?}").contains("hidden"));
        }
    }
}
