//! Compares Linux's extensions to POSIX on two mounts with ext4.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

pub(super) const EXTENSIONS: TestCase = TestCase {
    id: "posix-extensions",
    title: "ACLs, O_TMPFILE, whiteouts, file handles, du and set-id bits behave as on ext4",
    requires: Requires::Mount,
    packages: &["acl", "e2fsprogs", "fuse3", "python3"],
    limit: Duration::from_secs(300),
    run: extensions,
};

const SCRIPT: &str = r#"
mkdir ext4
if [ "$(findmnt -no FSTYPE -T ext4)" != ext4 ]; then
    mkfs.ext4 -q -b 4096 image 64M >/dev/null
    mount -o loop image ext4
    trap 'umount ext4' EXIT
fi
python3 -B "$1" "$2" "$3" ext4
"#;

fn extensions(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let output = context.bash(
        "compare",
        SCRIPT,
        &[
            &context.script("posix_extensions.py"),
            &one.point,
            &two.point,
        ],
        Duration::from_secs(240),
    )?;
    one.stop()?;
    two.stop()?;
    cluster.fsck()?;
    Ok(Measurement::count(
        output.trim().parse()?,
        "observations",
        "",
    ))
}
