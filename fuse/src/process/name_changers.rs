//! Recognises a thread that holds a directory's lock, and checks its permission to change a name there.
//!
//! Its GETATTR looks like that of a path walk, but it has already resolved all its names. Only its kernel stack tells.

use crate::process::proc_files;

/// The functions that make this check, with those into which the compiler may inline them.
const CHECKERS: &[&str] = &[
    "lookup_open",
    "may_create",
    "may_create_dentry",
    "may_delete",
    "may_delete_dentry",
    "may_o_create",
    "open_last_lookups",
    "vfs_create",
    "vfs_link",
    "vfs_mkdir",
    "vfs_mknod",
    "vfs_rename",
    "vfs_rmdir",
    "vfs_symlink",
    "vfs_unlink",
];

/// False if that is unknown, as it is without CAP_SYS_ADMIN. It can block behind an execve(2).
pub(crate) fn is_changing_name(tid: u32) -> bool {
    proc_files::text(tid, "stack").is_some_and(|stack| shows_check(&stack))
}

/// Each line is like `[<0>] may_delete.isra.0+0x5c/0x170`, and the innermost function comes first.
fn shows_check(stack: &str) -> bool {
    let functions = stack
        .lines()
        .filter_map(|it| it.split([' ', '.', '+']).nth(1));
    let mut callers = functions.skip_while(|it| *it != "inode_permission").skip(1);
    callers.next().is_some_and(|it| CHECKERS.contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_direct_caller_of_the_permission_check_counts() {
        let shows = |callers: &[&str]| {
            let functions = ["request_wait_answer", "fuse_permission"]
                .iter()
                .chain(callers);
            let lines = functions.map(|it| ["[<0>] ", it, "+0x5c/0x170\n"].concat());
            shows_check(&lines.collect::<String>())
        };
        assert!(shows(&["inode_permission", "may_o_create", "lookup_open"]));
        assert!(shows(&["inode_permission", "may_delete.isra.0"]));
        assert!(!shows(&[
            "inode_permission",
            "link_path_walk.part.0",
            "path_openat"
        ]));
        // overlayfs looks up a name in its upper directory.
        assert!(!shows(&[
            "inode_permission",
            "lookup_one",
            "ovl_mkdir",
            "vfs_mkdir"
        ]));
        assert!(!shows(&["vfs_mkdir"]));
    }
}
