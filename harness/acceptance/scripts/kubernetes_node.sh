#!/bin/bash
# Usage: kubernetes_node.sh NUMBER TOOLS
# The first process of a test node, in new namespaces of every kind. Like systemd, it restarts containerd and kubelet.
# The working directory is the node's home. Of this machine's files the node sees only /usr, read-only.
set -euo pipefail
[ $$ = 1 ] || { echo "run this under unshare" >&2 && exit 2; }
number=$1 tools=$2 home=$PWD

bind() { mkdir -p "$2" && mount --bind -o "${3:-rw}" "$1" "$2"; }

enter_root() {
  local controllers kmsg
  bind root root
  cd root
  mkdir -p dev etc/cni/net.d old proc run sys tmp var/{lib,log}
  ln -sfn usr/{bin,sbin,lib,lib64} -t .
  ln -sfn ../run var/run
  bind /usr usr ro
  bind "$tools" tools ro
  bind "$home/../share" share ro
  bind "$home/state" var/lib/polyfs-kubernetes
  mount -t tmpfs run run
  mount -t proc proc proc
  mount -t sysfs -o ro sysfs sys
  mount -t tmpfs dev dev
  cp -a /dev/{null,zero,full,random,urandom,tty,fuse,fd,stdin,stdout,stderr} dev
  mkdir dev/{pts,shm}
  mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  # Kubelet opens the kernel's log to report OOM kills. It gets an empty one.
  mkfifo dev/kmsg
  # shellcheck disable=SC2034 # The descriptor only has to stay open.
  exec {kmsg}<>dev/kmsg
  mount -t tmpfs cgroup sys/fs/cgroup
  for controllers in $(cut -d: -f2 /proc/self/cgroup | xargs); do
    mkdir "sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "sys/fs/cgroup/${controllers#name=}"
  done
  pivot_root . old
  umount --lazy --no-canonicalize /old
  mount --make-rshared /
}

# Kubelet would write these machine-wide settings. It finds its values in plain files instead, and /proc/sys is read-only.
protect_kernel() {
  local setting file
  bind /proc/sys /proc/sys ro
  mkdir /run/proc
  mount -t proc proc /run/proc
  bind /run/proc/sys/net /proc/sys/net # belongs to the network namespace
  umount /run/proc
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind -o ro "$file" "/proc/sys/${setting%=*}"
  done
}

# PolyFS tells machines apart by their boot IDs. A container has its own /proc, where runc permits no such mount, so a hook adds it.
assign_boot_id() {
  cat /proc/sys/kernel/random/uuid >/run/boot_id
  mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
  mkdir /run/bin
  cat >/run/bin/runc <<'END'
#!/bin/bash
hook='{"path": "/bin/mount", "args": ["mount", "-n", "--bind", "/run/boot_id", "proc/sys/kernel/random/boot_id"]}'
if [[ $* =~ create\ --bundle\ ([^ ]+) ]]; then
  sed -i "1s|{|{\"hooks\": {\"createContainer\": [$hook]},|" "${BASH_REMATCH[1]}/config.json"
fi
exec /tools/bin/runc "$@"
END
  chmod +x /run/bin/runc
}

configure() {
  hostname "node$number"
  echo 'root:x:0:0::/root:/bin/sh' >/etc/passwd
  echo "127.0.0.1 localhost" >/etc/hosts
  echo 'nameserver 127.0.0.1' >/etc/resolv.conf
  printf '%032d\n' "$number" >/etc/machine-id
  cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24"}}]}
END
  cat >/etc/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.snapshotter.v1.aufs"] # it would run modprobe
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "app:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/tools/bin"
END
  # No eviction and no image collection: both would react to the whole machine's disk and memory.
  cat >/etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {x509: {clientCAFile: /share/ca.crt}}
volumePluginDir: /var/lib/flex
protectKernelDefaults: true
makeIPTablesUtilChains: false
oomScoreAdj: 0
failSwapOn: false
failCgroupV1: false
enforceNodeAllocatable: []
evictionHard: {memory.available: 0%, nodefs.available: 0%, nodefs.inodesFree: 0%, imagefs.available: 0%}
imageGCHighThresholdPercent: 100
syncFrequency: 10s
volumeStatsAggPeriod: 5s
END
}

enter_root
protect_kernel
assign_boot_id
configure
echo started
exec >&2
read -r _connected
ip link set lo up
ip link set eth0 up
ip address add "10.77.0.$number/24" dev eth0
ip route add default via 10.77.0.254
export PATH=/run/bin:/tools/bin:$PATH
while :; do containerd --config /etc/containerd.toml --log-level warn || sleep 1; done &
while :; do
  kubelet --config /etc/kubelet.yaml --kubeconfig "/share/node$number.conf" --node-ip "10.77.0.$number" || true
  sleep 1
done
