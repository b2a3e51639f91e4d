#!/bin/bash
# Usage: xfstests.sh XFSTESTS BINARY PORT WORK TEST
# Runs one test of an installed xfstests on the volumes `test` and `scratch` of the cluster whose waypoint is at this local port.
set -euo pipefail
suite=$1 binary=$2 port=$3 work=$4 test=$5
mkdir "$work"/{bin,test,scratch,results}

# mount(8) would look for the helper in /sbin.
export FSTYP=fuse
cat >"$work/bin/mount" <<END
#!/bin/bash
[[ "\$1 \$2" == "-t fuse" ]] || exec $(type -P mount) "\$@"
exec -a mount.polyfs ${binary@Q} "\$@"
END
# xfstests expects df to show FSTYP.
cat >"$work/bin/df" <<END
#!/bin/bash
set -o pipefail
$(type -P df) "\$@" | sed -E 's/ fuse(blk)?\.polyfs / fuse /'
END
chmod +x "$work"/bin/*

# It tells the two mounts apart by their sources.
export TEST_DEV=127.0.0.1:$port TEST_DIR=$work/test TEST_FS_MOUNT_OPTS=-ovolume=test
export SCRATCH_DEV=localhost:$port SCRATCH_MNT=$work/scratch FUSE_MOUNT_OPTIONS=-ovolume=scratch
export PATH=$work/bin:$PATH RESULT_BASE=$work/results HOST_OPTIONS=/dev/null
cd "$suite"
exec ./check "$test"
