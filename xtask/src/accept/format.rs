//! The line about what an older PolyFS has left on a disk: `xtask/fixtures` says what that is and how it was made.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes as process;

use super::cluster::free_address;
use super::mount::Mount;
use super::{Context, Figure, Line, Needs};

const FIXTURE: &str = "xtask/fixtures/433727f.tar.xz";
const CONTENTS: &str = "xtask/fixtures/contents.sh";
const LIMIT: Duration = Duration::from_secs(60);
const XATTRS: &str =
    r#"export LC_ALL=C; cd "$1"; find . -print0 | sort -z | xargs -0 getfattr -h -d"#;

/// See the module.
pub(super) const OLD: Line = Line {
    id: "old-format",
    title: "a data directory that an older version left when it was killed is read whole, written to, and sound",
    needs: Needs::Mount,
    packages: &["attr", "fuse3", "xz-utils"],
    limit: Duration::from_secs(300),
    run: old,
};

fn write_part(context: &Context, root: &Path, part: &str) -> Result<()> {
    let mut command = process::command("bash");
    command.arg(context.root.join(CONTENTS)).arg(root).arg(part);
    process::check(CONTENTS, &mut command, LIMIT).map(drop)
}

fn compare(context: &Context, expected: &Path, found: &Path) -> Result<usize> {
    let lines = context.compare(expected, found, LIMIT)?;
    let xattrs = |tree| context.bash("getfattr", XATTRS, &[tree], LIMIT);
    let (expected, found) = (xattrs(expected)?, xattrs(found)?);
    ensure!(
        expected.contains("user.part") && found == expected,
        "extended attributes are\n{found}\ninstead of\n{expected}"
    );
    Ok(lines)
}

fn old(context: &Context) -> Result<Figure> {
    let (data, expected) = (context.directory("data")?, context.directory("expected")?);
    let arguments = [&context.root.join(FIXTURE), &data];
    context.bash("unpacking", r#"tar -xJf "$1" -C "$2""#, &arguments, LIMIT)?;
    let parts = ["settled", "logged", "new"];
    for part in parts {
        write_part(context, &expected, part)?;
    }
    let (point, mut lines) = (context.scratch.join("mnt"), 0);
    // The second start finds what the first has made of it.
    for start in 1..=2 {
        let waypoint = free_address()?;
        // The node listens at the port after it.
        free_address()?;
        let mut command = process::command(&context.binary);
        command.arg("up").arg(&point).arg("--data").arg(&data);
        command.args(["--listen", &waypoint]);
        let mount = Mount::start("polyfs up", &mut command, &point, &context.scratch)?;
        if start == 1 {
            write_part(context, &point, "new")?;
        }
        for part in parts {
            lines += compare(context, &expected.join(part), &point.join(part))
                .with_context(|| format!("the part `{part}` in start {start}"))?;
        }
        let mut command = process::command(&context.binary);
        command.args(["fsck", "--waypoint", &waypoint]);
        process::check("fsck", &mut command, LIMIT)?;
        mount.stop()?;
    }
    let more = "compared in two starts; fsck clean";
    Ok(Figure::count(lines, "entries and checksums", more))
}
