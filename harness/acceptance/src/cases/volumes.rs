//! Acceptance test for volumes: the commands, quotas through the kernel, and salvage.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase, up};

const LIMIT: Duration = Duration::from_secs(300);

pub(super) const VOLUMES: TestCase = TestCase {
    id: "volumes",
    title: "volumes are separate, quotas give EDQUOT and show in df, and removed volumes are restored or purged",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run,
};

/// Prints the bytes in use after a writer ran into a quota of 32 MiB.
const COMMANDS: &str = r#"polyfs=$1; export POLYFS_WAYPOINT=$2 LC_ALL=C
volume() { "$polyfs" volume "$@"; }
fails() {
    local code=0; "${@:3}" >said 2>&1 || code=$?
    [ $code = "$1" ] && grep -q -- "$2" said || { echo "${*:3}: exit code $code"; cat said; exit 1; }
}
soon() { local end=$((SECONDS + 60)); while [ $SECONDS -lt $end ]; do eval "$1" && return; sleep 0.2; done; echo "never: $1"; exit 1; }
mount() { mkdir -p "$1"; "$polyfs" mount "$@" --daemon --log-file "$PWD/mount.log"; }
trap 'echo "failed: $BASH_COMMAND"' ERR
trap 'for point in a b sub; do "$polyfs" umount $point >/dev/null 2>&1 || true; done' EXIT

fails 2 'volume name' volume create ../a
fails 2 '--size' volume create a --size 10
fails 1 'cannot be removed' volume remove default
fails 1 'no volume a' mount a --volume a
volume create a --size 32MiB --uid 70 --gid 71 --mode 0750
volume create a
fails 1 'different options' volume create a --size 1G
fails 1 'different options' volume create a --metadata deferred
volume create b --files 4 --metadata deferred
deferred() { [ "$(volume list --json | grep -c '"metadata": "deferred"')" = $1 ]; }
volume set default --metadata deferred; deferred 2
volume set default --metadata durable; deferred 1
mount a --volume a; mount b --volume b
[ "$(stat -c '%u %g %a' a) $(stat -fc %b a) $(stat -fc %c b)" = '70 71 750 8192 4' ]

mkdir a/dir; head -c 100000 /dev/urandom | tee kept >a/dir/kept
[ -z "$(ls -A b)" ]
fails 1 'not a directory' mount sub --volume a --subdir dir/kept
mount sub --volume a --subdir /dir/; cmp kept sub/kept; "$polyfs" umount sub

fails 1 'quota exceeded' fallocate -l 1G a/big
fails 1 'error writing.*quota exceeded' dd if=/dev/zero of=a/big bs=1M count=1000
[ $(stat -c %s a/big) -le $((32 << 20)) ]
used=$(du -sB1 a | cut -f1)
soon '[ $(df -B1 --output=used a | tail -1) = $used ]'
rm a/big
soon 'dd if=/dev/zero of=a/big bs=1M count=30 status=none'
truncate -s 1G a/sparse
for at in 10 20 30 40 50 60; do fails 1 'quota exceeded' dd if=/dev/zero of=a/sparse bs=1M count=3 seek=$at conv=notrunc; done
soon '[ $("$polyfs" fsck --json | grep "\"chunks\":" | tr -dc 0-9) -lt 40 ]'
touch b/1 b/2 b/3
fails 1 'quota exceeded' touch b/4
"$polyfs" status >said; grep -q 'volume b uses 100%' said
volume set b --files none
soon 'touch b/4'

fails 1 'mounted on 127' volume remove a
"$polyfs" umount a; "$polyfs" umount b
volume remove a; volume create a
for report in status doctor; do soon '[[ $("$polyfs" $report) == *"a was removed and created again"*"restore a+removed-2 --as"* ]]'; done
soon '[[ $("$polyfs" status --json) == *recreated_volume* ]]'
fails 1 '--as' volume restore a
volume remove a --now
soon '[ $(volume list --all | grep -c purging) = 0 ]'
fails 1 'a+removed-2 --now' volume remove a --now
volume restore a+removed-2 --as old
[[ $("$polyfs" status --json) != *recreated_volume* ]]
mount a --volume old; cmp kept a/dir/kept; "$polyfs" umount a
volume remove b
volume remove old --now
"$polyfs" fsck
soon '[ $(volume list --all --json | grep -c purging) = 0 ]'
soon '[ $("$polyfs" fsck --json | grep -c "\"chunks\": 0") = 1 ]'
echo "$used""#;

const SALVAGE: &str = r#""$1" salvage --data n1 n2 n3 --to out
[ "$(echo out/* out/b*/4)" = 'out/b+removed-3 out/default out/b+removed-3/4' ]"#;

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let arguments = [context.binary.as_os_str(), cluster.waypoint.as_ref()];
    let output = context.bash("volume commands", COMMANDS, &arguments, LIMIT)?;
    let used: u32 = output.lines().last().unwrap_or_default().parse()?;
    cluster.kill_all()?;
    context.bash("salvage", SALVAGE, &[&context.binary], LIMIT)?;
    let mebibytes = f64::from(used) / f64::from(1 << 20);
    anyhow::ensure!(
        mebibytes < 33.0,
        "one writer put {mebibytes} MiB into a quota of 32"
    );
    Ok(Measurement::new(
        mebibytes,
        "MiB",
        "in use at EDQUOT, of 32",
    ))
}
