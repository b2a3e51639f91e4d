#!/bin/bash
# Installs the package $1 and uses it as an administrator would. Runs in new PID, mount and network namespaces, where
# overlays keep the installation off the machine.
set -Eeuo pipefail
[ $$ = 1 ]
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail -n 5 ./*.log' ERR
export PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
unset "${!POLYFS_@}"
ip link set lo up
mkdir layers web part
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs layers
for directory in /usr /etc /var/lib/dpkg; do
    layer=$PWD/layers$directory
    mkdir -p "$layer"/{upper,work}
    mount -t overlay overlay -o "lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work" $directory
done

# fails CODE TEXT COMMAND...
fails() {
    local code=0
    "${@:3}" >failure.log 2>&1 || code=$?
    [ $code = "$1" ] && grep -q -- "$2" failure.log
}

# start_node NAME ARGUMENTS...
start_node() {
    : >"$1.log"
    polyfs node --data "$1" --capacity 1GiB "${@:2}" >>"$1.log" 2>&1 &
    until grep -q ^ready "$1.log"; do kill -0 $!; sleep 0.1; done
}

# Minimal images exclude manual pages.
dpkg --log=dpkg.log --no-triggers --path-include='/*' --install "$1"
[ -z "$(dpkg --verify polyfs)" ]
zgrep -q 'serve.*waypoint' /usr/share/man/man1/polyfs-node.1.gz
bash -c '. /usr/share/bash-completion/completions/polyfs; complete -p polyfs'
systemd-analyze verify --man=no polyfs-mirror@web.service polyfs-backup@all.service polyfs-node.service polyfs-waypoint.service polyfs-{mount,guard,retry,save}@mnt.service polyfs-briefcase@dev-sdb1.service

# The README's first job. The file must survive a restart.
for check in 'cp /bin/true web/first' 'cmp /bin/true web/first'; do
    : >up.log
    polyfs up web --data single >>up.log 2>&1 &
    until grep -q ^mounted up.log; do kill -0 $!; sleep 0.1; done
    $check
    kill -TERM $!
    wait $!
    [ ! -e web/first ]
done

(umask 077; polyfs secret new >/etc/polyfs/secret)
secret='secret-file=/etc/polyfs/secret'
start_node n1 --listen 127.0.0.1 --serve-waypoint --$secret
printf '%s\n' 'serve-waypoint = true' 'waypoint = ["127.0.0.1", "127.0.0.2"]' >n2.toml
start_node n2 --listen 127.0.0.2 --config n2.toml --$secret
polyfs volume create web --waypoint 127.0.0.1 --$secret
(umask 077; polyfs token create web --read-only --waypoint 127.0.0.1 --$secret >web.token)

# The second node's waypoint knows the same cluster.
mount -t polyfs 127.0.0.2 web -o volume=web,$secret,wait=30
mkdir web/public
cp /bin/true web/public
web/public/true
head -c 3000000 /dev/urandom >expected
cp expected web/public/file
umount web

cat >/etc/fstab <<END
127.0.0.1,127.0.0.2:7790 $PWD/part polyfs defaults,ro,noexec,nosuid,nodev,noatime,subdir=public,token-file=$PWD/web.token,_netdev,nofail,x-systemd.after=polyfs-node.service 0 0
END
mount -a
mount -a
[ "$(grep -c " $PWD/part " /proc/self/mountinfo)" = 1 ]
[[ $(findmnt -no VFS-OPTIONS part) == ro,nosuid,nodev,noexec* ]]
cmp expected part/file
fails 1 'Read-only' touch part/new
fails 126 'Permission denied' part/true
polyfs umount part
fails 1 'not permitted\|Read-only' touch part/stray
chattr -i part || umount part

fails 1 volum mount -t polyfs 127.0.0.1 web -o volum=web,$secret
fails 32 absent mount -t polyfs 127.0.0.1 web -o volume=absent,$secret
fails 32 secret mount -t polyfs 127.0.0.1 web -o no-secret
mount -t polyfs 127.0.0.1 web -o volume=web
cmp expected web/public/file
umount web
mount --fake -t polyfs 127.0.0.1 web -o $secret
fails 32 'not a mountpoint' mountpoint web

dpkg --log=dpkg.log --no-triggers --purge polyfs
[[ ! -e /usr/bin/polyfs && ! -L /sbin/mount.polyfs && -s /etc/polyfs/secret ]]
