//! The tests that only start a script, which brings its own cluster.

use std::time::Duration;

use super::script::Setup;
use super::{Requires, TestCase, systemd};

/// A group has a [`Setup`] and Debian packages. A row has a test's ID, its limit in seconds, its script with that
/// script's words, and its title.
macro_rules! table {
    ($($setup:expr, $packages:expr => { $($name:ident = $id:literal, $seconds:literal, $line:literal, $title:literal;)+ })+) => {
        $($(pub(crate) const $name: TestCase = TestCase {
            id: $id,
            title: $title,
            requires: Requires::Mount,
            packages: $packages,
            limit: Duration::from_secs($seconds),
            run: |context| $setup.run(context, $line, Duration::from_secs($seconds)),
        };)+)+
    };
}

table! {
    Setup::Host, &["iproute2", "python3"] => {
        PROGRESS = "progress", 400, "doctor.py progress",
            "doctor passes a sound cluster; fsck, scrub, drain, salvage and recover draw bars only on a terminal";
        HOST_VALUES = "host-values", 400, "hosts.py values",
            "default ports, units, a remembered zone, confirmations, escaped errors, and JSON without a cluster";
        HOST_NAMES = "host-names", 400, "hosts.py names",
            "the cluster is found although the first nameserver, address or waypoint does not respond";
        HOST_ADMIN = "host-admin", 400, "admin_names.py admin",
            "admin commands find the units' settings, and take a host name or an address for a node";
        HOST_DATABASE_DIR = "host-database-dir", 400, "hosts.py database_dir",
            "a node moves its log and database to another disk, which is then missing, stale, full and salvaged";
        HOST_AUTOMOUNT = "host-automount", 400, "automount.py groups",
            "the mount helper mounts within an automounter's process group, and then leaves it";
        STATUS_HOSTS = "status-hosts", 400, "host_names.py names",
            "status names the host of every node: dead, after all masters have restarted, and without a quorum";
    }
    Setup::Host, &["e2fsprogs", "iproute2", "python3"] => {
        BOOT_FSTAB = "boot-fstab", 400, "boot.py fstab",
            "an fstab mount guards its mount point, waits for the cluster and logs losses, and doctor checks it";
        HOST_FALLOCATE = "host-fallocate", 400, "hosts.py fallocate",
            "a node works without fallocate and hole punching, and warns about it";
        HOST_MAINTENANCE = "host-maintenance", 400, "hosts.py maintenance",
            "a second disk, a rolling restart by ok-to-stop, an unmounted disk, a wiped host and the last waypoint";
        HOST_DISKS = "host-disks", 400, "hosts.py disks",
            "one command runs three disks, which are added, reordered, unmounted and fail one by one";
        HOST_MOUNTPOINT = "host-mountpoint", 400, "hosts.py mountpoint",
            "writes under a mount that has ended are rejected or explained";
    }
    Setup::Host, &["fuse3", "iproute2", "python3"] => {
        TAKEOVER_MARIADB = "takeover-mariadb", 900, "takeover.py mariadb",
            "MariaDB on an exclusive volume loses no commit when its host is frozen, partitioned or killed";
        TAKEOVER_VALKEY = "takeover-valkey", 900, "takeover.py valkey",
            "Valkey on an exclusive volume loses no commit when its host is frozen, partitioned or killed";
        TAKEOVER_ETCD = "takeover-etcd", 900, "takeover.py etcd",
            "etcd on an exclusive volume loses no commit when its host is frozen, partitioned or killed";
        SHARE_SMB = "share-smb", 300, "shares.py smb",
            "Samba shows another mount's changes and locks, and snapshots as Previous Versions";
        SHARE_NFS = "share-nfs", 300, "shares.py nfs",
            "Ganesha shows another mount's changes and locks, and its file handles survive a restart";
    }
    Setup::Host, &["iproute2", "python3", "strace"] => {
        HOST_COLD_DATABASE = "host-cold-database", 400, "hosts.py cold_database",
            "after a crash, the consensus thread does not wait for reads of the database";
    }
    Setup::Host, &["iproute2", "postgresql", "python3"] => {
        ROLLING_POSTGRES = "rolling-postgres", 1200, "rolling.py rolling",
            "PostgreSQL works while each machine is restarted and then replaced, one of them behind a slow link";
    }
    Setup::Host, &["iproute2", "python3", "systemd"] => {
        HOST_UNIT = "host-unit", 400, "hosts.py unit",
            "systemd orders no boot target after the mount unit";
    }
    Setup::Host, &["btrfs-progs", "e2fsprogs", "iproute2", "python3"] => {
        BOOT_DISKS = "boot-disks", 400, "boot.py disks",
            "a nested btrfs subvolume, a container's boot ID, and a waypoint's disk that is missing or has failed";
        HOST_BTRFS = "host-btrfs", 400, "hosts.py btrfs",
            "new and existing data directories on btrfs become NOCOW, and the node survives a full disk";
    }
    Setup::Host, &["fuse3", "iproute2", "postgresql", "python3"] => {
        DATABASE_OUTAGE = "database-outage", 600, "database_outages.py contained:12s",
            "PostgreSQL in its own PID namespace outlives a quorum outage of 12 s";
        DATABASE_FAULTS = "database-faults", 1500, "database_outages.py postgres,contained,mariadb,sqlite:12s,45s,5min,pause,restart",
            "PostgreSQL, MariaDB and SQLite outlive outages of up to 5 minutes, a pause of their machine and a restart of all nodes";
    }
    Setup::Host, &["e2fsprogs", "faketime", "iproute2", "python3", "strace"] => {
        DOCTOR_HOST = "doctor-host", 400, "doctor.py host",
            "without a cluster, doctor names an old kernel, missing FUSE, unsafe filesystems and a slow disk";
        DOCTOR_CLUSTER = "doctor-cluster", 400, "doctor.py cluster",
            "doctor names a node on tmpfs, clock skew, slow and broken links, zones, versions and plaintext";
    }
    Setup::Measured("% from the network"), &["iproute2", "python3"] => {
        DISK_CACHE_FAULTS = "disk-cache-faults", 600, "disk_cache.py small",
            "the disk cache outlives remounts and workers, shows changes, and tolerates damage and a full disk";
        DISK_CACHE_1G = "disk-cache-1g", 600, "disk_cache.py large",
            "after a remount, rereading 1 GiB takes under 2% of it from the network, and another mount's change is seen";
    }
    Setup::Measured("copies sent"), &["iproute2", "python3"] => {
        VPN_3 = "vpn-3", 1200, "vpn.py 3",
            "the VPN guide with 3 replicas: a writer sends at most 1.3 copies, also while a forwarder is killed";
        VPN_5 = "vpn-5", 1200, "vpn.py 5",
            "the VPN guide with 5 replicas: a writer sends at most 1.3 copies, also while a forwarder is killed";
    }
    Setup::Tools, &["fuse3", "iproute2", "python3"] => {
        DATABASE_OPTIONS = "database-options", 400, "database_volumes.py options",
            "--for database sets three options that copies keep, and mounts follow a volume's timeout";
        DATABASE_SIGNALS = "database-signals", 400, "database_volumes.py signals",
            "in an outage, handled signals end only lock waits in every PID namespace, and SIGKILL ends any call";
        DATABASE_SHUTDOWN = "database-shutdown", 400, "database_volumes.py shutdown",
            "the mount of a volume without a timeout stops during an outage, and names its unsaved files";
        OUTAGE_DEFAULTS = "outage-defaults", 300, "outage_defaults.py waits",
            "without options, calls wait through an outage; df responds, processes exit, and nested mounts stay";
        OUTAGE_BOUNDS = "outage-bounds", 300, "outage_defaults.py bounds",
            "commands, and killed processes that a mount cannot see, stop waiting in an outage";
    }
    Setup::Tools, &["iproute2", "openssh-client", "python3"] => {
        MIRROR_DIRECTORY = "mirror-directory", 500, "mirrors.py directory",
            "a directory mirror survives kill -9 and an unmounted target, merges offline work, and restores its volume";
        MIRROR_SFTP = "mirror-sftp", 500, "mirrors.py sftp",
            "one-way and two-way mirrors on OpenSSH survive kill -9 and outages, and restore their volume";
        MIRROR_S3 = "mirror-s3", 500, "mirrors.py s3",
            "one-way and two-way mirrors on SeaweedFS survive kill -9 and outages, and restore their volume";
        MIRROR_FTP = "mirror-ftp", 500, "mirrors.py ftp",
            "a mirror on vsftpd survives kill -9 and outages, and restores its volume";
        MIRROR_PURE_FTPD = "mirror-pure-ftpd", 500, "mirror_servers.py pure-ftpd",
            "a mirror on Pure-FTPd restores its volume, and a truncated listing fails the restore";
        MIRROR_RCLONE = "mirror-rclone", 500, "mirror_servers.py rclone",
            "one-way and two-way mirrors work on rclone's SFTP server, which cannot resume a file";
        MIRROR_CEPH = "mirror-ceph", 500, "mirror_servers.py ceph",
            "one-way and two-way mirrors work on Ceph RGW with Object Lock, virtual hosts and foreign keys";
        MIRROR_LOCK = "mirror-lock", 500, "mirrors.py lock",
            "a mirror has one runner, which pauses in an outage and stops when replaced; status shows its lag";
        MIRROR_GUARDS = "mirror-guards", 500, "mirrors.py guards",
            "busy files arrive untorn, mass deletions are withheld, and wrong usage changes nothing";
        MIRROR_LARGE = "mirror-large", 1800, "mirrors.py large 5000",
            "5,000 files compare equal on every kind of target after kill -9 in mid-transfer";
        MIRROR_CLEANUP = "mirror-cleanup", 500, "mirrors.py cleanup",
            "a file that replaces a directory survives SeaweedFS's delayed removal of that directory";
    }
    Setup::Tools, &["iproute2", "python3", "rsync"] => {
        MIRROR_BENCH = "mirror-bench", 1800, "mirrors.py benchmark 1000 100000",
            "at 1,000 and 100,000 files, a saved file is mirrored in 2 s, and a first copy takes 1.5 times rsync and 200 MB";
    }
    Setup::Tools, &["fuse3", "iproute2", "python3", "time"] => {
        BACKUP_BENCH = "backup-bench", 1800, "backup_bench.py all 2048 10000 100000",
            "backup and restore match restic; 1% of changes is 5 times as fast and costs 3%; 100,000 files take 200 MB";
    }
    Setup::Tools, &["fuse3", "iproute2", "procps", "python3"] => {
        NOTIFY_IDLE = "notify-idle", 900, "notifications.py idle",
            "a watching mount sends no query while it is idle, and leaves another mount its deferred changes";
    }
    Setup::Tools, &["fuse3", "iproute2", "nodejs", "python3"] => {
        NOTIFY_PROGRAMS = "notify-programs", 900, "notifications.py programs",
            "unchanged Traefik, rsyslog and Node react to another mount's changes";
    }
    Setup::Tools, &["acl", "attr", "fuse3", "iproute2", "python3"] => {
        BACKUP_TREE = "backup-tree", 900, "backups.py tree",
            "every kind of file restores equal on a new cluster; damage, kills, a wrong passphrase and a second cluster do no harm";
        BACKUP_FAULTS = "backup-faults", 1800, "backups.py faults",
            "backups stay incremental through sealing, splits, a node kill and clones";
        BACKUP_RECOVERY = "backup-recovery", 1800, "backups.py recovery",
            "a recovered cluster keeps its target, and content that it lost fails the backup";
        BACKUP_DISASTER = "backup-disaster", 900, "backup_schedules.py disaster",
            "a cluster with five volumes is destroyed, and one command restores all with their options and schedules";
        BACKUP_OBSTACLES = "backup-obstacles", 900, "backup_schedules.py obstacles",
            "`restore --all` continues after a kill, and overwrites no volume";
        BACKUP_STACK = "backup-stack", 900, "backup_schedules.py stack",
            "two volumes are snapshotted and backed up at one instant, and a stack is restored in place, which can be undone";
        BACKUP_SCHEDULE = "backup-schedule", 900, "backup_schedules.py schedule",
            "a schedule reports failed prunes and damage, outlasts removed volumes and swapped disks, and leaks no snapshot";
        NOTIFY_EVENTS = "notify-events", 900, "notifications.py events",
            "each kind of change on another mount raises its inotify event, also for bind mounts, subdirectories and tokens";
        NOTIFY_FAILOVER = "notify-failover", 900, "notifications.py failover",
            "a watching mount gets its events while each node in turn is paused";
        POLICY_COMMANDS = "policy-commands", 900, "policies.py commands",
            "policies place data and survive changes, clones, copies and backups; a lost one-replica volume harms no other";
        POLICY_OBSTACLES = "policy-obstacles", 900, "policies.py obstacles",
            "a copy loses nothing to a writer or a crash, and a restore adapts a policy to its cluster";
        POLICY_COPY_ONLY = "policy-copy-only", 900, "policies.py copy-only",
            "a copy-only node holds only copies, and its absence degrades nothing";
        WITNESS_SERVICE = "witness-service", 900, "witness.py service",
            "two storage nodes and a witness serve without any one of them, and scrub, back up and change roles";
        WITNESS_RESCUE = "witness-rescue", 900, "witness.py rescue",
            "stale mounts, salvage and recover work beside a witness, and an older cluster refuses one";
        WITNESS_SPACE = "witness-space", 900, "witness.py space",
            "df and status show a small third disk before and after it fills, and inline files that fill a witness";
        WITNESS_COSTS = "witness-costs", 1800, "witness.py costs 1000",
            "beside 1 GB of large files, a witness takes under 200 MB of disk, 100 MB of memory and 2% of the traffic";
        POLICY_CHURN = "policy-churn", 1800, "policies.py churn 1000",
            "creating and deleting 1,000 local volumes leaves no region behind";
        COPY_COMMANDS = "copy-commands", 900, "volume_copies.py commands",
            "a copy resumes or is cancelled, and mirrors keep their history through copies and renames";
        VOLUME_IDENTITY = "volume-identity", 900, "volume_identity.py commands",
            "an absent mount keeps its volume in use, and nothing passes to the next volume of a name";
        COPY_KILLS = "copy-kills", 900, "volume_copies.py kills",
            "a live copy is killed at every step under a writer, and the trees end equal";
        COPY_MARGIN = "copy-margin", 400, "proportions.py margin",
            "a copy, an import and a restore that do not fit leave the margin for applications";
        SPARSE_IMAGE = "sparse-image", 400, "proportions.py sparse",
            "backups, copies, mirrors and briefcases do no work for the holes of an image of 1 TiB";
        DEEP_PATH = "deep-path", 400, "proportions.py deep",
            "a path above 64 KiB is backed up, restored, copied, exported and imported";
        COPY_OUTAGE = "copy-outage", 1800, "volume_copies.py outage 10000 2000",
            "a live copy of 2 GB in 10,000 files needs the volume unmounted for at most 10 s";
    }
    Setup::Tools, &["fuse3", "iproute2", "openssh-client", "postgresql", "python3"] => {
        BACKUP_POSTGRES = "backup-postgres", 1800, "backups.py postgres 10",
            "ten backups under pgbench to SeaweedFS and OpenSSH each restore on a new cluster and pass pg_amcheck";
    }
    Setup::Tools, &["attr", "e2fsprogs", "fuse3", "iproute2", "python3"] => {
        ENCRYPTION_IMAGE = "encryption-image", 600, "encryption.py image",
            "after snapshots, sealing, fsck and a recovery, a raw disk shows names and contents only without a disk key";
        ENCRYPTION_KEYS = "encryption-keys", 600, "encryption.py keys",
            "a missing or wrong disk key changes nothing, and a change of key rewrites no data";
        ENCRYPTION_CONVERSION = "encryption-conversion", 600, "encryption.py conversion",
            "a plain cluster is encrypted node by node under a writer, and status and doctor show the mix";
        ENCRYPTION_VOLUME = "encryption-volume", 600, "encryption.py volume",
            "plain nodes hold no name or byte of a volume with --disks encrypted";
    }
    Setup::Tools, &["fuse3", "iproute2", "iptables", "procps", "python3"] => {
        NOTIFY_FAULTS = "notify-faults", 900, "notifications.py faults 1 8",
            "a watcher converges through crashes, upgrades, pauses and partitions of its mount, which changes nothing";
    }
    Setup::Tools, &["attr", "e2fsprogs", "fuse3", "gocryptfs", "iproute2", "python3"] => {
        ENCRYPTION_GOCRYPTFS = "encryption-gocryptfs", 600, "encryption.py gocryptfs",
            "gocryptfs on an exclusive volume survives a takeover, and the nodes store no plain text";
    }
    Setup::Tools, &["acl", "exfat-fuse", "exfatprogs", "iproute2", "openssh-client", "python3"] => {
        MIRROR_FILESYSTEMS = "mirror-filesystems", 500, "mirror_filesystems.py filesystems",
            "backups, mount points and changes of case delete nothing; ACLs, links and holes stay; the trash gives way";
    }
    Setup::Machines, &["binutils", "curl", "iproute2", "python3"] => {
        CLOSED_UP = "closed-up", 600, "closed.py up",
            "polyfs up, its console and a machine that joins it are closed by default";
        CLOSED_LOOPBACK = "closed-loopback", 600, "closed.py loopback",
            "a cluster on loopback is closed and its waypoint remembers it, without flags; --no-secret opens one";
    }
    Setup::Machines, &["iproute2", "openssl", "python3", "zstd"] => {
        GUIDES = "guides", 900, "guides.py",
            "the guides' commands grow a cluster, keep and restore data, share a volume and replace a node";
    }
    // Run by `cargo xtask nightly upgrade`, which supplies the old binary.
    Setup::Upgrade, &["binutils", "curl", "iproute2", "python3"] => {
        CLOSED_UPGRADE = "closed-upgrade", 1800, "closed.py upgrade",
            "an open cluster of 0.4.0 is upgraded and closed under load, and no call fails";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "docker-compose", "docker.io", "e2fsprogs", "iproute2",
        "openssh-client", "python3",
    ] => {
        DOCKER_SINGLE = "docker-single", 600, "docker_single.py basics",
            "one engine: Compose installs the plugin, containers share a volume, and bad names and options are refused";
        DOCKER_FAULTS = "docker-faults", 1800, "docker_single.py faults",
            "one engine: crashes and outages leave no stale use count, stuck volume, local stand-in or slow boot";
        DOCKER_PROPAGATION = "docker-propagation", 600, "docker_restarts.py propagation",
            "one engine: a mount that it cannot see is refused and repaired, and stranded files are reported and kept";
        DOCKER_LATE = "docker-late", 1800, "docker_restarts.py late",
            "one engine: containers return to their volumes after racing enables, a late cluster and a late disk";
        DOCKER_DISKS = "docker-disks", 1800, "docker_single.py disks",
            "one engine: a running plugin gets a list of disks, volume options place data on them, and one rejoins and then recovers the cluster";
        DOCKER_OPTIONS = "docker-options", 600, "docker_volumes.py options",
            "one engine: options outlast Docker's copy, containers take turns on an exclusive volume, and no copy stays in a container";
        DOCKER_EXCLUSIVE = "docker-exclusive", 1800, "docker_volumes.py exclusive",
            "one engine: errors name a volume's holder, a fenced container is stopped, and the plugin hides nothing of the host";
        DOCKER_FILL = "docker-fill", 600, "docker_fill.py one-host",
            "one engine: containers wait for a volume's first fill, and a failed fill is refused until it is redone";
        DOCKER_INTERRUPTED_FILL = "docker-interrupted-fill", 1800, "docker_fill.py two-hosts",
            "two engines: no container starts on a fill that is running, paused or cut off by a power failure";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "docker.io", "e2fsprogs", "iproute2", "iptables",
        "openssh-client", "python3",
    ] => {
        SWARM_ADVICE = "swarm-advice", 600, "docker_operate.py basics",
            "one engine: a local volume that shadows a cluster volume is reported, and doctor's commands work";
        SWARM_HOSTS = "swarm-hosts", 1800, "docker_operate.py hosts",
            "three engines: a host without an agent is reported, a removed one rejoins, and an upgrade follows a secret rotation";
        SWARM_OPTIONS = "swarm-options", 600, "docker_stacks.py options",
            "one engine: edited volume options apply or get a warning, and a service's volume cannot be removed";
        SWARM_MOVES = "swarm-moves", 900, "docker_moves.py engine",
            "one engine: a stack migrates, readers hold no exclusive volume, an uninstall frees the names, and no task stays on a local volume";
        SWARM_GUIDE = "swarm-guide", 2400, "docker_moves.py guide",
            "three engines: the guides' commands migrate a stack, back it up under load, restore it in a new cluster, replace a host and uninstall";
        SWARM_ROTATION = "swarm-rotation", 1800, "docker_stacks.py rotation",
            "two engines: a worker keeps a service's volume, a killed rotation resumes, and backups continue";
        SWARM_RECOVERY = "swarm-recovery", 1800, "docker_operate.py recovery",
            "four engines: one command per host recovers a lost quorum with two survivors and with one, and a fenced host rejoins";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "curl", "e2fsprogs", "iproute2", "libseccomp2",
        "openssh-client", "openssl", "python3",
    ] => {
        KUBERNETES_CLOSED_MANIFEST = "kubernetes-closed-manifest", 1800, "closed_kubernetes.py manifest",
            "the manifest is closed by default";
        KUBERNETES_CLOSED_CHART = "kubernetes-closed-chart", 1800, "closed_kubernetes.py chart",
            "the chart is closed by default";
        KUBERNETES_VALUES = "kubernetes-values", 600, "kubernetes_helm.py values",
            "the chart renders the guide's values and rejects bad ones, and Kustomize accepts the manifest";
        KUBERNETES_KUSTOMIZE = "kubernetes-kustomize", 1800, "kubernetes_helm.py kustomize",
            "in another namespace: guards are restricted, a Deployment is recreated, and a full cluster is freed";
        KUBERNETES_SINGLE = "kubernetes-single", 600, "kubernetes_single.py basics",
            "one node and one manifest: claims are provisioned, cloned, expanded and deleted, and bad ones get an event";
        KUBERNETES_CLAIMS = "kubernetes-claims", 1800, "kubernetes_single.py claims",
            "fifty claims come and go while the agent is killed, and leak no volume or mount";
        KUBERNETES_FAULTS = "kubernetes-faults", 1800, "kubernetes_single.py faults",
            "pods with dead mounts are replaced, and a second installation finds the data";
        KUBERNETES_SHARING = "kubernetes-sharing", 1800, "kubernetes_failover.py sharing",
            "three nodes find each other, share a volume, and take turns on an exclusive one";
        KUBERNETES_EXTERNAL = "kubernetes-external", 1800, "kubernetes_single.py external",
            "a node mounts an existing cluster, and an imported volume serves a claim";
        KUBERNETES_RECOVERY = "kubernetes-recovery", 1800, "kubernetes_failover.py recovery",
            "three nodes: one recovers from a lost quorum, its pod is replaced, and the others rejoin";
        KUBERNETES_BACKUP = "kubernetes-backup", 1800, "kubernetes_single.py backup",
            "the example makes backups, and after the loss of all data a claim gets its volume back";
        KUBERNETES_SOURCES = "kubernetes-sources", 1800, "kubernetes_claims.py sources",
            "fsGroup follows its policy, and snapshots and pending clones outlive their claims";
        KUBERNETES_RESTORE = "kubernetes-restore", 1800, "kubernetes_claims.py restore",
            "the guide restores all claims from backups alone";
        KUBERNETES_DRAIN = "kubernetes-drain", 1800, "kubernetes_drain.py drain",
            "three nodes: an unmounted disk is refused, and a drain waits until a wiped node's two disks are refilled";
        KUBERNETES_MANAGED = "kubernetes-managed", 1800, "kubernetes_managed.py managed",
            "four nodes: critical pods have a quota, and a deleted node is rebuilt at once and may return";
        KUBERNETES_ROLES = "kubernetes-roles", 1800, "kubernetes_roles.py roles",
            "four nodes: role labels make a witness, and drain a node only once another can take its data";
        KUBERNETES_MANUAL = "kubernetes-manual", 1800, "kubernetes_manual.py manual",
            "three nodes: the manual's commands install, rotate the secret, remove a node and replace a host pod";
        KUBERNETES_HOSTS = "kubernetes-hosts", 1800, "kubernetes_hosts.py hosts",
            "a node with noexec, a stale kubelet directory and a PID limit keeps its mounts, and leaves kubelet headroom";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "curl", "docker-compose", "docker.io", "e2fsprogs",
        "iproute2", "iptables", "openssh-client", "postgresql", "python3",
    ] => {
        CLOSED_DOCKER = "closed-docker", 1800, "closed_docker.py both",
            "Compose and Swarm are closed by default";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "curl", "docker.io", "e2fsprogs", "iproute2",
        "iptables", "nginx", "openssh-client", "postgresql", "python3",
    ] => {
        DOCKER_DATABASE = "docker-database", 1800, "docker_database.py outages",
            "one engine: PostgreSQL on a volume `for: database` outlives outages, a pause of its machine and a restart of the node";
        SWARM = "swarm", 1800, "docker_swarm.py lifecycle",
            "three engines and one stack file: PostgreSQL fails over, a host joins, all reboot, and an update fails no call";
        SWARM_MANAGERS = "swarm-managers", 1800, "docker_swarm.py managers",
            "replacing every manager bootstraps no second cluster, even while the first is down";
        SWARM_FAILOVER = "swarm-failover", 1800, "docker_failover.py failover",
            "three engines: PostgreSQL on an exclusive volume loses no commit when its host is partitioned, frozen or powered off";
        SWARM_WITNESS = "swarm-witness", 2400, "docker_witness.py witness",
            "two servers and a labelled witness: PostgreSQL loses no commit when each is powered off, or a server is replaced";
        SWARM_DEFAULTS = "swarm-defaults", 7200, "docker_defaults.py defaults",
            "three engines: four databases on volumes without options lose no commit through partitions, pauses, outages and redeploys";
        SWARM_MIRRORS = "swarm-mirrors", 1800, "docker_mirrors.py mirrors",
            "the example stacks mirror and back up a volume over SFTP and to S3 with TLS";
    }
    Setup::Image, &[
        "binutils", "busybox-static", "ca-certificates", "curl", "e2fsprogs", "iproute2", "libseccomp2",
        "nginx", "openssh-client", "openssl", "postgresql", "python3",
    ] => {
        KUBERNETES_HELM = "kubernetes-helm", 1800, "kubernetes_helm.py helm",
            "three nodes: Helm installs, upgrades under PostgreSQL without an error, and uninstalls without losing data";
        KUBERNETES_UPGRADE_MANIFEST = "kubernetes-upgrade-manifest", 1800, "kubernetes_helm.py apply@{latest}",
            "three nodes: the manifest upgrades the latest release under PostgreSQL without an error";
        KUBERNETES_UPGRADE_HELM = "kubernetes-upgrade-helm", 1800, "kubernetes_helm.py adopt@{latest}",
            "three nodes: Helm adopts and upgrades the latest release under PostgreSQL without an error";
        KUBERNETES_POSTGRES = "kubernetes-postgres", 1800, "kubernetes_failover.py postgres",
            "three nodes: PostgreSQL sees no error in an upgrade, and loses no commit in a power-off, partition or reboot";
    }
    Setup::Systemd, systemd::HOSTS.packages => {
        BOOT_UNITS = "boot-units", 1800, "systemd_boot.py",
            "a systemd host with late disks starts its node, mounts and services, and saves their writes at shutdown";
        CLOSED_PACKAGES = "closed-packages", 1800, "closed_packages.py",
            "the packaged units refuse to start without a secret, and find it in its default place";
    }
}
