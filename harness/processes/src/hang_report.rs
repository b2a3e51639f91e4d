//! Describes what the processes of a command are waiting for, before it is killed at its time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::mpsc::channel;

use procfs::process::{MountInfo, Process};

use super::{GRACE, orphans};

const COMMAND_CHARS_MAX: usize = 200;
const FRAMES_MAX: usize = 6;

/// The command lines, kernel stacks and FUSE mounts of a process, those with the same [`orphans::MARK`], and their
/// descendants. Each line starts with a newline.
pub(crate) fn capture(root: i32) -> String {
    let ids = bounded(move || family(root)).unwrap_or_else(|| BTreeSet::from([root]));
    let mut text = String::from("\nprocesses at the time limit:");
    for &id in &ids {
        text += &bounded(move || describe(id)).unwrap_or_else(|| format!("\n{id} cannot be read"));
    }
    text += &bounded(move || fuse_mounts(&ids)).unwrap_or_default();
    text
}

/// Reading procfs can block on a lock that a hung process holds.
fn bounded<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = channel();
    std::thread::spawn(move || sender.send(work()).is_ok());
    result.recv_timeout(GRACE).ok()
}

fn read(id: i32, file: &str) -> String {
    let bytes = std::fs::read(format!("/proc/{id}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim_end().to_owned()
}

fn threads(id: i32) -> Vec<i32> {
    let tasks = Process::new(id).and_then(|it| it.tasks());
    tasks
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.tid)
        .collect()
}

fn family(root: i32) -> BTreeSet<i32> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![root]);
    for variable in read(root, "environ").split('\0') {
        if let Some((orphans::MARK, value)) = variable.split_once('=') {
            pending.extend(orphans::marked(std::path::Path::new(value)));
        }
    }
    while let Some(id) = pending.pop() {
        if !found.insert(id) {
            continue;
        }
        for thread in threads(id) {
            let children = read(id, &format!("task/{thread}/children"));
            pending.extend(children.split(' ').filter_map(|it| it.parse::<i32>().ok()));
        }
    }
    found
}

/// Threads with the same stack share a line.
fn describe(id: i32) -> String {
    let state = Process::new(id)
        .and_then(|it| it.stat())
        .map_or('?', |it| it.state);
    let command = read(id, "cmdline").replace(['\0', '\n'], " ");
    let mut text = format!("\n{id} {state} {command:.COMMAND_CHARS_MAX$}");
    let mut stacks = BTreeMap::<String, BTreeSet<String>>::new();
    for thread in threads(id) {
        let file = |name: &str| read(id, &format!("task/{thread}/{name}"));
        let stack = file("stack");
        let frames = stack.lines().filter_map(|it| it.split([' ', '+']).nth(1));
        // Only root can read stacks.
        let place = match stack.is_empty() {
            true => format!("wchan {}", file("wchan")),
            false => Vec::from_iter(frames.take(FRAMES_MAX)).join(" < "),
        };
        stacks.entry(place).or_default().insert(file("comm"));
    }
    for (place, names) in stacks {
        text += &format!("\n    {}: {place}", Vec::from_iter(names).join(", "));
    }
    text
}

fn fuse_mounts(ids: &BTreeSet<i32>) -> String {
    let mut points = BTreeMap::new();
    for &id in ids {
        for line in read(id, "mountinfo").lines() {
            if let Ok(mount) = MountInfo::from_line(line)
                && matches!(mount.fs_type.split('.').next(), Some("fuse" | "fuseblk"))
                && let Some((major, minor)) = mount.majmin.split_once(':')
                && let (Ok(major), Ok(minor)) = (major.parse::<u32>(), minor.parse::<u32>())
            {
                points.insert((major << 20 | minor).to_string(), mount.mount_point.clone());
            }
        }
    }
    let mut text = String::new();
    for (connection, point) in points {
        let count =
            waiting_requests(&connection).map_or_else(|| "unknown".to_owned(), |it| it.to_string());
        text += &format!("\nwaiting FUSE requests of {}: {count}", point.display());
    }
    text
}

/// The host may not have mounted fusectl, so this does, in a namespace of its own.
fn waiting_requests(connection: &str) -> Option<u64> {
    let script = r#"mount -t fusectl none "$0"; cat "$0/$1/waiting""#;
    let arguments = [
        "--mount",
        "sh",
        "-c",
        script,
        "/sys/fs/fuse/connections",
        connection,
    ];
    let output = Command::new("unshare").args(arguments).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}
