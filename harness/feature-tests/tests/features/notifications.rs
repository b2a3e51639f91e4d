//! A mount follows a volume's changes as `--notify` does. Each change gets a notice, and the follower's names end up right.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures::channel::oneshot;
use polyfs_change_feed::notices::{Follower, Notice, Positions, Touch};
use polyfs_driver::notify;
use polyfs_schema::place::Ino;

use super::cluster::Cluster;
use super::model::{Edit, Listing};
use super::mount::{Mode, Mount};
use super::workload::{SMALL, Workload};

const EDITS: usize = 5;
const ROUND_MILLIS: usize = 200;
const ROUNDS_MAX: usize = 600;

pub(super) async fn follow(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    // A clone's first writer completes it.
    let edits = workload.draw_file(volume, SMALL);
    workload.save(volume, edits).await;
    let mount = workload.new_mount(volume, Mode::ReadOnly).await;
    let root = mount.root;
    let mut follower = Follower::new(volume, root, Positions::new());
    read_round(&cluster, &mount, &mut follower).await;

    // Each changed file, with whether it must be reported as closed.
    let mut due = BTreeSet::new();
    for _ in 0..EDITS {
        let (id, edits) = workload.draw_edit(volume);
        let is_written = matches!(edits[..], [.., Edit::Write(..) | Edit::Append(_)]);
        let is_certain = is_written || matches!(edits[..], [Edit::Rename(_) | Edit::Delete]);
        let is_deleted = matches!(edits[..], [Edit::Delete]);
        workload.save(volume, (id, edits)).await;
        let ino = workload.volume(volume).tree.file(id).ino;
        let ino = ino.expect("the file was saved");
        due.retain(|it| !is_deleted || *it != (ino, true));
        due.extend(is_certain.then_some((ino, is_written)));
    }
    let listing = workload.verify(volume).await;
    let is_done = |due: &BTreeSet<_>, follower: &Follower| {
        due.is_empty() && has_names(follower, root, &listing)
    };
    for _ in 0..ROUNDS_MAX {
        for notice in read_round(&cluster, &mount, &mut follower).await {
            let ino = match &notice {
                Notice::Created(link) | Notice::Deleted(link) | Notice::Moved(link, _) => {
                    link.child
                }
                Notice::Touched(ino, _) => *ino,
                _ => continue,
            };
            due.remove(&(ino, false));
            if notice == Notice::Touched(ino, Touch::Closed) {
                due.remove(&(ino, true));
            }
        }
        if is_done(&due, &follower) {
            break;
        }
        cluster.sleep_ms(ROUND_MILLIS).await;
    }
    let (model, journal) = (workload.volume(volume), &cluster.journal);
    if !is_done(&due, &follower) {
        journal.violation(format!(
            "a follower of {} has wrong names, or no notice of {due:?}",
            model.name
        ));
    }
    journal.mark("changes noticed");
    journal.mark_if(model.token.is_some(), "changes noticed with a token");
    journal.mark_if(model.origin.is_some(), "changes noticed in a clone");
    journal.mark_if(model.is_deferred, "deferred changes noticed");
    mount.unmount().await;
}

async fn read_round(cluster: &Cluster, mount: &Mount, follower: &mut Follower) -> Vec<Notice> {
    loop {
        let queries = follower.requests();
        if queries.is_empty() {
            return follower.take_notices(&|_| true, &|_| false);
        }
        let (sender, replies) = oneshot::channel();
        let done = Box::new(move |replies| drop(sender.send(replies)));
        let (client, sent) = (mount.client.clone(), queries.clone());
        let ask = move |_| async move { notify::ask_feed(&client, sent, done) };
        mount.process().run(ask).await;
        for (query, reply) in queries.iter().zip(replies.await.expect("the mount runs")) {
            match reply {
                Some(reply) => follower.on_reply(query, reply),
                None => cluster.sleep_ms(ROUND_MILLIS).await,
            }
        }
    }
}

fn has_names(follower: &Follower, root: Ino, listing: &Listing) -> bool {
    let names = follower.names();
    listing.files.values().all(|file| {
        let paths = names.of(file.ino).filter_map(|link| {
            let path = [names.path(root, link.dir)?, vec![link.name]].concat();
            Some(format!("/{}", String::from_utf8_lossy(&path.join(&b'/'))))
        });
        paths.collect::<BTreeSet<_>>() == file.paths.iter().cloned().collect()
    })
}
