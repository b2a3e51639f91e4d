//! A mount follows a volume's changes, and reads only when it has news. Each change gets a notice, with the file's paths.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use futures::channel::{mpsc, oneshot};
use polyfs_change_feed::notices::{Follower, Kernel, Notice, Positions, Touch};
use polyfs_driver::notify::{self, Update};
use polyfs_schema::feed::{FeedReply, LoggedChange, News};
use polyfs_schema::ids::SessionId;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use super::cluster::Cluster;
use super::model::{Edit, Listing};
use super::mount::{Mode, Mount};
use super::workload::{SMALL, Workload};

const EDITS: usize = 5;
const ROUND_MILLIS: usize = 200;
const ROUNDS_MAX: usize = 600;

/// A kernel that holds every inode. It gets the directories in which names change.
#[derive(Default)]
struct Everything(RefCell<Vec<Ino>>);

impl Kernel for Everything {
    fn holds(&self, _: Ino) -> bool {
        true
    }

    fn take_directories(&self) -> Vec<Ino> {
        self.0.take()
    }

    fn is_own(&self, _: SessionId) -> bool {
        false
    }
}

pub(super) async fn follow(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    // A clone's first writer completes it.
    let edits = workload.draw_file(volume, SMALL);
    workload.save(volume, edits).await;
    let mount = workload.new_mount(volume, Mode::ReadOnly).await;
    let root = mount.root;
    let has_news = mount.client.level() >= Level::MOUNT_LOGS;
    let log = if has_news { volume.mount_log() } else { volume };
    let (sender, mut updates) = mpsc::unbounded();
    notify::watch(
        &mount.client,
        Box::new(move |it| _ = sender.unbounded_send(it)),
    );
    let (mut follower, kernel) = (
        Follower::new(log, root, Positions::new()),
        Everything::default(),
    );
    follower.expect_unknown_directories();
    read_round(&cluster, &mount, &mut follower, &kernel).await;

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
    let written = BTreeSet::from_iter(due.iter().filter(|it| it.1).map(|it| it.0));
    let is_done = |due: &BTreeSet<_>, follower: &Follower| {
        due.is_empty() && has_names(follower, root, &listing, &written)
    };
    for _ in 0..ROUNDS_MAX {
        while let Ok(update) = updates.try_recv() {
            if let Update::News(news) = update {
                follower.on_news(news);
            }
        }
        if !has_news {
            follower.on_news(News::Unknown);
        }
        for notice in read_round(&cluster, &mount, &mut follower, &kernel).await {
            let ino = match &notice {
                Notice::Created(link) | Notice::Deleted(link) | Notice::Moved(link, _) => {
                    link.child
                }
                Notice::Touched(ino, ..) => *ino,
                Notice::Displaced(_) => continue,
            };
            due.remove(&(ino, false));
            if matches!(
                notice,
                Notice::Touched(_, _, Touch::Closed | Touch::ClosedIfNew)
            ) {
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

/// Without news, it sends nothing.
async fn read_round(
    cluster: &Cluster,
    mount: &Mount,
    follower: &mut Follower,
    kernel: &Everything,
) -> Vec<Notice> {
    follower.begin_round(kernel);
    loop {
        for ino in follower.orphans() {
            let parent = mount.attr(Call::GetAttr { ino }).await.ok();
            follower.on_parents(&[(ino, parent.map(|it| it.parent))], kernel);
        }
        let queries = follower.requests();
        if queries.is_empty() && follower.orphans().is_empty() {
            break;
        }
        let (sender, replies) = oneshot::channel();
        let done = Box::new(move |replies| drop(sender.send(replies)));
        let (client, sent) = (mount.client.clone(), queries.clone());
        let ask = move |_| async move { notify::ask_feed(&client, sent, done) };
        mount.process().run(ask).await;
        for (query, reply) in queries.iter().zip(replies.await.expect("the mount runs")) {
            if let Some(FeedReply::Records { records, .. }) = &reply {
                for (_, record) in records {
                    if let LoggedChange::Linked(link) = &record.change {
                        kernel.0.borrow_mut().push(link.dir);
                    }
                }
            }
            match reply {
                Some(reply) => follower.on_reply(query, reply, kernel),
                None => cluster.sleep_ms(ROUND_MILLIS).await,
            }
        }
    }
    let (client, log) = (mount.client.clone(), follower.log());
    if log.is_mount_log() {
        let stay = move |_| async move { notify::stay_subscribed(&client, log) };
        mount.process().run(stay).await;
    }
    follower.take_notices(kernel)
}

fn has_names(follower: &Follower, root: Ino, listing: &Listing, written: &BTreeSet<Ino>) -> bool {
    let names = follower.names();
    let mut files = listing
        .files
        .values()
        .filter(|it| written.contains(&it.ino));
    files.all(|file| {
        let paths = names.of(file.ino).filter_map(|link| {
            let path = [names.path(root, link.dir).ok()?, vec![link.name]].concat();
            Some(format!("/{}", String::from_utf8_lossy(&path.join(&b'/'))))
        });
        paths.collect::<BTreeSet<_>>() == file.paths.iter().cloned().collect()
    })
}
