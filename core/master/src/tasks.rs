//! Decides whether a container may start on a shared volume, and which tasks it replaces (P23).
//!
//! A replaced task's mount loses its session, and the successor starts once all regions refuse that one. The mount learns
//! of the replacement when it attends with its next session, before it uses it.

#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::SessionId;
use polyfs_schema::level::Level;
use polyfs_schema::planted;
use polyfs_schema::task::{MountId, Task, TaskEntry, TaskReply, TaskRequest};
use polyfs_schema::time::Instant;

use crate::sessions::{Presence, Sessions};
use crate::state::MasterState;
use crate::state::task_claims::fits;

/// How long a task waits for a predecessor whose mount is present to stop by itself. Docker gives that one 10 s by default.
pub const STOP_TIME: Duration = Duration::from_secs(30);

/// The master's next step for a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is finished.
    Respond(TaskReply),
    /// Propose the entry, and then decide again.
    Propose(TaskEntry),
}

/// `state` must be at least as new as the request. A claim revokes the sessions that it waits for.
pub fn decide(
    state: &MasterState,
    sessions: &mut Sessions,
    now: Instant,
    request: &TaskRequest,
) -> Decision {
    if state.level < Level::TASK_CLAIMS {
        return Decision::Respond(TaskReply::Unsupported);
    }
    let table = &state.tasks;
    let done = Decision::Respond(TaskReply::Done);
    let decision = match request {
        TaskRequest::Attend { mount, session } => attend(state, *mount, *session),
        TaskRequest::Claim {
            mount,
            task,
            waited,
        } => claim(state, sessions, now, (*mount, task), *waited),
        TaskRequest::Record(mount, _) if !table.mounts.contains_key(mount) => wait(None),
        TaskRequest::Record(mount, task) => match table.claim(*mount, &task.container) {
            Some(known) if known.task == **task => done,
            _ => Decision::Propose(TaskEntry::Record(*mount, task.clone())),
        },
        TaskRequest::Release(mount, container) => match table.claim(*mount, container) {
            Some(_) => Decision::Propose(TaskEntry::Release(*mount, container.clone())),
            None => done,
        },
        TaskRequest::Services(swarm, services) => {
            match table.swarms.get(swarm).map_or(&[][..], Vec::as_slice) == services {
                true => done,
                false => Decision::Propose(TaskEntry::Services(swarm.clone(), services.clone())),
            }
        }
        TaskRequest::List(name) => Decision::Respond(list(state, sessions, now, name)),
    };
    match decision {
        Decision::Propose(entry) if !fits(table, &entry) => Decision::Respond(TaskReply::TooLarge),
        Decision::Propose(_) | Decision::Respond(_) => decision,
    }
}

fn wait(holder: Option<&Task>) -> Decision {
    Decision::Respond(TaskReply::Wait(holder.cloned().map(Box::new)))
}

fn list(state: &MasterState, sessions: &Sessions, now: Instant, name: &str) -> TaskReply {
    let Some(volume) = state.volumes.get(name).map(|it| it.id) else {
        return TaskReply::Tasks(Vec::new());
    };
    let may_write = |session| sessions.presence(now, session, Duration::ZERO) != Presence::Absent;
    let has_attended = |session| state.tasks.mounts.values().any(|it| it.session == session);
    let mut writable =
        (state.sessions.iter()).filter(|it| it.1.volume == volume && !it.1.read_only);
    if writable.any(|(id, _)| may_write(*id) && !has_attended(*id)) {
        return TaskReply::Unlisted;
    }
    let running =
        (state.tasks.on(volume)).filter(|it| it.2.replaced_in.is_none() && may_write(it.1));
    TaskReply::Tasks(running.map(|it| it.2.task.clone()).collect())
}

fn attend(state: &MasterState, mount: MountId, session: SessionId) -> Decision {
    let record = state.tasks.mounts.get(&mount);
    // No region accepts a forgotten session, so it needs no record.
    if record.is_none_or(|it| it.session < session) && state.sessions.contains_key(&session) {
        return Decision::Propose(TaskEntry::Attend(mount, session));
    }
    let claims = record.into_iter().flat_map(|it| &it.claims);
    let replaced =
        claims.filter(|it| it.replaced_in.is_some() && !planted!("replaced_task_untold"));
    let containers = replaced.map(|it| it.task.container.clone());
    Decision::Respond(TaskReply::Replaced(containers.collect()))
}

fn claim(
    state: &MasterState,
    sessions: &mut Sessions,
    now: Instant,
    (mount, task): (MountId, &Task),
    waited: Duration,
) -> Decision {
    let table = &state.tasks;
    let Some(record) = table.mounts.get(&mount) else {
        return wait(None);
    };
    let rivals = table.on(record.volume);
    let rivals = rivals.filter_map(|it| Some((it, table.rivalry(task, &it.2.task)?)));

    if let Some(own) = table.claim(mount, &task.container) {
        if own.replaced_in.is_some() {
            return Decision::Respond(TaskReply::Outdated);
        }
        let mut awaited = None;
        for ((_, _, old), _) in rivals {
            if let Some(session) = old.replaced_in.filter(|it| state.sessions.contains_key(it)) {
                sessions.revoke(session);
                awaited = Some(&old.task);
            }
        }
        return awaited.map_or(Decision::Respond(TaskReply::Done), |it| wait(Some(it)));
    }

    let (mut replaces, mut joins, mut awaited) = (Vec::new(), Vec::new(), None);
    for ((other, session, old), rivalry) in rivals.filter(|it| it.0.2.replaced_in.is_none()) {
        let old = &old.task;
        let presence = match other == mount {
            true => Presence::Present,
            false => sessions.presence(now, session, waited),
        };
        match presence {
            Presence::Unknown => awaited = Some(old),
            Presence::Absent if rivalry.succeeds => replaces.push(old.container.clone()),
            Presence::Present if rivalry.must_follow => {
                if waited < STOP_TIME {
                    awaited = Some(old);
                } else if task.created_ms < old.created_ms {
                    // Its host was partitioned while it started, and Swarm has replaced it meanwhile.
                    return Decision::Respond(TaskReply::Outdated);
                } else {
                    replaces.push(old.container.clone());
                }
            }
            Presence::Present if rivalry.shares_database => {
                return Decision::Respond(TaskReply::HeldByPostgres(Box::new(old.clone())));
            }
            Presence::Present | Presence::Absent => joins.push(old.container.clone()),
        }
    }
    if awaited.is_some() {
        return wait(awaited);
    }
    Decision::Propose(TaskEntry::Claim {
        mount,
        task: Box::new(task.clone()),
        replaces,
        joins,
    })
}
