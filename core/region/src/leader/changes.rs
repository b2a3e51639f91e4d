//! Holds back a proposal until no other client has a view of the inodes that it changes (P8).
//!
//! A proposal waits for recalled views, and for those that an earlier leader may have granted. `views` records the holders,
//! and `invalidation` determines which inodes an entry changes.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::command::Command;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Aside, LeaseKind, LeaseSerial, Recall, RecallKind};

use super::env::Env;
use super::pending::Job;
use super::port::{Output, Token};
use super::views::{Requester, ViewKey, ViewTable};

/// A proposal, and the views that it invalidates.
#[derive(Debug)]
pub(super) struct Change<'a> {
    pub(super) job: Job,
    pub(super) command: Command,
    pub(super) payload: Bytes,
    /// The inodes that it changes, in any order.
    pub(super) inos: Vec<Ino>,
    /// The views that its sender invalidates by itself.
    pub(super) aside: &'a Aside,
}

#[derive(Debug)]
struct Held {
    command: Command,
    payload: Bytes,
    /// The recalled views that it still waits for.
    recalled: SortedSet<ViewKey>,
    /// Whether it also waits for views that earlier leaders may have granted.
    awaits_inherited: bool,
}

/// The proposals that wait for view recalls.
///
/// In its methods, `inherited` tells whether views granted by an earlier leader may still be in use.
#[derive(Debug, Default)]
pub(super) struct Changes(SortedMap<Token, Held>);

impl Changes {
    /// Recalls the conflicting views, and holds the change for [`Self::propose_ready`]. Until it is applied, other clients get
    /// no view of its inodes.
    pub(super) fn hold(
        &mut self,
        env: &mut Env,
        views: &mut ViewTable,
        inherited: bool,
        change: Change<'_>,
    ) {
        let Change {
            job,
            mut command,
            payload,
            mut inos,
            aside,
        } = change;
        if inos.is_empty() {
            return env.propose(job, command, payload);
        }
        inos.sort_unstable();
        inos.dedup();
        let token = env.start_job(job);
        let by = Requester {
            session: command.session,
            aside,
        };
        let (recalled, recalls) = views.begin_change(env.now.mono, token, &inos, by);
        send_view_recalls(env, recalls);
        command.unseen = inos;
        let held = Held {
            command,
            payload,
            recalled,
            awaits_inherited: inherited,
        };
        self.0.insert(token, held);
    }

    /// Proposes the changes that have nothing left to wait for.
    pub(super) fn propose_ready(&mut self, env: &mut Env, inherited: bool) {
        let is_ready = |_: &Token, held: &mut Held| {
            held.recalled.is_empty() && !(held.awaits_inherited && inherited)
        };
        for (token, mut held) in self.0.remove_if(.., is_ready) {
            held.command.time = held.command.time.max(env.now.wall);
            env.emit(Output::Propose {
                token,
                command: held.command,
                payload: held.payload,
            });
        }
    }

    /// A recalled view was invalidated or has expired.
    pub(super) fn on_view_gone(&mut self, env: &mut Env, inherited: bool, view: ViewKey) {
        for held in self.0.values_mut() {
            held.recalled.remove(&view);
        }
        self.propose_ready(env, inherited);
    }

    pub(super) fn awaits_inherited(&self) -> bool {
        self.0.values().any(|held| held.awaits_inherited)
    }
}

pub(super) fn send_view_recalls(env: &mut Env, recalls: Vec<(ViewKey, LeaseSerial)>) {
    let group = env.config.group;
    for ((ino, session), serial) in recalls {
        let recall = Recall {
            group,
            ino,
            serial,
            round: 0,
            want: RecallKind::View,
            counted: LeaseKind::Shared,
        };
        env.emit(Output::Recall { session, recall });
    }
}
