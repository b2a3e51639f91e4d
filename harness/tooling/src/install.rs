//! Installs the programs that the checks need beyond cargo, rustc, git and gcc. Each acceptance test names its own Debian
//! packages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use polyfs_processes::{self as process, Echo};

use crate::workspace::Workspace;

/// A program from the crate registry, at a version that conda-forge has built. Versions are pinned: a new release must not break an old commit.
struct Tool {
    name: &'static str,
    version: &'static str,
}

const TOOLS: &[Tool] = &[
    Tool {
        name: "cargo-nextest",
        version: "0.9.132",
    },
    Tool {
        name: "cargo-deny",
        version: "0.19.0",
    },
];

/// One of the mirror tests' S3 servers, from conda-forge.
const SEAWEEDFS: Tool = Tool {
    name: "seaweedfs",
    version: "4.18",
};
/// What the benchmark of backups compares with, from conda-forge.
const RESTIC: Tool = Tool {
    name: "restic",
    version: "0.18.1",
};
/// A database of the takeover tests, from conda-forge.
const VALKEY: Tool = Tool {
    name: "valkey-server",
    version: "9.1.0",
};
/// Watches a volume in the test of notifications, from conda-forge.
const TRAEFIK: Tool = Tool {
    name: "traefik",
    version: "3.7.1",
};
/// The linter of the release workflow, from conda-forge.
const ACTIONLINT: Tool = Tool {
    name: "actionlint",
    version: "1.7.12",
};
/// Generates the Kubernetes manifest and installs the chart, from conda-forge.
const HELM: Tool = Tool {
    name: "kubernetes-helm",
    version: "4.2.0",
};
/// A Debian server that tests run. It is unpacked into the cache, since an installation would enable it on all interfaces.
struct Server {
    /// The first names the directory in the cache.
    packages: &'static [&'static str],
    /// A pattern for the dependencies to install. The others would start services of their own.
    dependencies: &'static str,
}

const SERVERS: &[Server] = &[
    Server {
        packages: &["openssh-server"],
        dependencies: ".",
    },
    Server {
        packages: &["prometheus"],
        dependencies: ".",
    },
    Server {
        packages: &["vsftpd"],
        dependencies: ".",
    },
    Server {
        packages: &["pure-ftpd"],
        dependencies: "^lib",
    },
    Server {
        packages: &[
            "samba",
            "samba-common-bin",
            "samba-libs",
            "samba-vfs-modules",
            "smbclient",
        ],
        dependencies: "^lib",
    },
    Server {
        packages: &["nfs-ganesha", "nfs-ganesha-vfs", "libnfs-utils"],
        dependencies: "^lib",
    },
    Server {
        packages: &["rclone"],
        dependencies: "^lib",
    },
    Server {
        packages: &[
            "radosgw",
            "ceph-base",
            "ceph-common",
            "ceph-mon",
            "ceph-osd",
        ],
        dependencies: "^lib",
    },
];

/// The other databases of the takeover tests.
const DATABASES: &[Server] = &[
    Server {
        packages: &["mariadb-server-core", "mariadb-client-core"],
        dependencies: "^lib",
    },
    Server {
        packages: &["etcd-server", "etcd-client"],
        dependencies: "^lib",
    },
];

/// Linters from PyPI, pinned for the same reason.
const PYTHON_TOOLS: &[(&str, &str)] = &[("ruff", "0.17.9"), ("mypy", "2.5.0")];
/// Debian packages that the linters and the acceptance runner need.
const PACKAGES: &[&str] = &["iproute2", "python3-venv", "shellcheck"];

const BUILD_LIMIT: Duration = Duration::from_secs(20 * 60);
const APT_LIMIT: Duration = Duration::from_secs(10 * 60);

/// A directory outside the clone that outlives it: `POLYFS_CACHE`, or one in /var/tmp.
pub fn cache() -> PathBuf {
    std::env::var_os("POLYFS_CACHE")
        .map_or_else(|| PathBuf::from("/var/tmp/polyfs-tools"), PathBuf::from)
}

/// Looks for a program in the cache, and then on the PATH.
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::iter::once(cache().join("bin"))
        .chain(std::env::split_paths(&path))
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
}

/// Installs what is missing: `packages` from Debian, the tools from the crate registry, rustfmt and clippy.
pub fn install(packages: &[&str]) -> Result<()> {
    debian(&[PACKAGES, packages].concat())?;
    device()?;
    for component in ["rustfmt", "clippy"] {
        toolchain(component)?;
    }
    for tool in TOOLS {
        if find(tool.name).is_none() && !fetch_built(tool, tool.name) {
            cargo_install(tool)?;
        }
    }
    // Neither Debian nor the crate registry has it, so a machine without conda-forge does without.
    if find(ACTIONLINT.name).is_none() && !fetch_built(&ACTIONLINT, ACTIONLINT.name) {
        println!("cannot install actionlint from conda-forge; the workflows will not be linted");
    }
    if let Err(error) = helm() {
        println!("{error:#}");
    }
    python_tools()?;
    npm_packages(&Workspace::load()?)?;
    unpack(SERVERS)?;
    seaweedfs()
}

/// Unpacks the servers that the cache lacks.
fn unpack(servers: &[Server]) -> Result<()> {
    let script = r#"mkdir -p "$1"; work=$(mktemp -d -p "$1"); trap 'rm -rf "$work"' EXIT; cd "$work"
        apt-get download "${@:3}" || { apt-get update; apt-get download "${@:3}"; }
        needed=$(for deb in ./*.deb; do dpkg-deb -f "$deb" Depends; done | sed 's/, /\n/g' | { grep "$2" || true; } | paste -sd,)
        DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 satisfy -y --no-install-recommends "$needed"
        for deb in ./*.deb; do dpkg-deb -x "$deb" tree; done; mv tree "../$3""#;
    for server in servers {
        let name = server.packages[0];
        if !cache().join(name).is_dir() {
            let mut command = process::bash(script, &[cache()]);
            command.arg(server.dependencies).args(server.packages);
            process::check(name, &mut command, APT_LIMIT)?;
        }
    }
    Ok(())
}

/// Installs MariaDB, etcd and Valkey into the cache. Only long tests need them.
pub fn databases() -> Result<()> {
    ensure!(
        cache().join("bin").join(VALKEY.name).is_file() || fetch_built(&VALKEY, VALKEY.name),
        "cannot install Valkey from conda-forge; install micromamba"
    );
    unpack(DATABASES)
}

/// Installs Traefik and rsyslog into the cache. Only a long test needs them.
pub fn watchers() -> Result<()> {
    ensure!(
        cache().join("bin").join(TRAEFIK.name).is_file() || fetch_built(&TRAEFIK, TRAEFIK.name),
        "cannot install Traefik from conda-forge; install micromamba"
    );
    unpack(&[Server {
        packages: &["rsyslog"],
        dependencies: "^lib",
    }])
}

/// Installs SeaweedFS into the cache.
pub fn seaweedfs() -> Result<()> {
    let weed = cache().join("bin/weed");
    ensure!(
        weed.is_file() || fetch_built(&SEAWEEDFS, "weed"),
        "cannot install SeaweedFS from conda-forge; install micromamba, or put the program at {}",
        weed.display()
    );
    Ok(())
}

/// Installs Helm into the cache.
pub fn helm() -> Result<()> {
    let program = cache().join("bin/helm");
    ensure!(
        program.is_file() || fetch_built(&HELM, "helm"),
        "cannot install Helm from conda-forge; install micromamba, or put the program at {}",
        program.display()
    );
    Ok(())
}

/// Installs restic into the cache. Only a long test needs it.
pub fn restic() -> Result<()> {
    let program = cache().join("bin/restic");
    ensure!(
        program.is_file() || fetch_built(&RESTIC, "restic"),
        "cannot install restic from conda-forge; install micromamba, or put the program at {}",
        program.display()
    );
    Ok(())
}

/// Installs [`PYTHON_TOOLS`] into a virtual environment in the cache.
fn python_tools() -> Result<()> {
    let script = r#"mkdir -p "$1/bin"
        [ -x "$1/python/bin/pip" ] || python3 -m venv "$1/python"
        "$1/python/bin/pip" install --quiet "$2==$3"
        ln -sf "../python/bin/$2" "$1/bin/$2""#;
    for (name, version) in PYTHON_TOOLS {
        if !cache().join("bin").join(name).is_file() {
            let mut command = process::bash(script, &[cache()]);
            process::check(name, command.args([name, version]), APT_LIMIT)?;
        }
    }
    Ok(())
}

/// Installs the console's linters and browser driver, unless they are as new as their lock file. Returns their project.
pub fn npm_packages(workspace: &Workspace) -> Result<PathBuf> {
    ensure!(
        find("npm").is_some(),
        "npm is missing; install Node.js 26 or newer"
    );
    let project = workspace.root.join("console");
    let script = r#"cd "$1"
        if [ package-lock.json -nt node_modules/.package-lock.json ]; then npm ci --engine-strict --include=dev --prefer-offline; fi"#;
    process::check("npm ci", &mut process::bash(script, &[&project]), APT_LIMIT)?;
    Ok(project)
}

/// From conda-forge, where there is micromamba: building one takes minutes. Whether that worked.
fn fetch_built(tool: &Tool, name: &str) -> bool {
    let (prefix, bin) = (cache().join(tool.name), cache().join("bin"));
    let mut create = process::command("micromamba");
    create
        .args([
            "create",
            "--yes",
            "--quiet",
            "--channel",
            "conda-forge",
            "--prefix",
        ])
        .arg(&prefix)
        .arg(format!("{}={}", tool.name, tool.version));
    let program = prefix.join("bin").join(name);
    if let Err(error) = process::check(tool.name, &mut create, APT_LIMIT) {
        println!("micromamba did not install {}: {error:#}", tool.name);
        return false;
    }
    std::fs::create_dir_all(&bin).is_ok()
        && std::os::unix::fs::symlink(program, bin.join(name)).is_ok()
        && find(name).is_some()
}

fn cargo_install(tool: &Tool) -> Result<()> {
    println!("installing {} {}", tool.name, tool.version);
    // Not from the work tree: its .cargo/config.toml is for our own crates.
    let mut command = process::command("cargo");
    command
        .args(["install", "--locked", "--quiet", "--version", tool.version])
        .arg("--root")
        .arg(cache())
        .arg(tool.name)
        .env("CARGO_TARGET_DIR", cache().join("build"))
        .current_dir("/");
    process::check(tool.name, &mut command, BUILD_LIMIT)?;
    ensure!(
        find(tool.name).is_some(),
        "{} was installed but can't be found",
        tool.name
    );
    Ok(())
}

fn toolchain(component: &str) -> Result<()> {
    let name = if component == "clippy" {
        "cargo-clippy"
    } else {
        "rustfmt"
    };
    let works = |program: &str| {
        process::run(
            process::command(program).arg("--version"),
            Duration::from_secs(60),
            Echo::Hide,
        )
        .is_ok_and(|finished| finished.success())
    };
    if works(name) {
        return Ok(());
    }
    let mut command = process::command("rustup");
    command.args(["component", "add", component]);
    process::check("rustup component add", &mut command, APT_LIMIT)?;
    ensure!(works(name), "{component} does not work: install it");
    Ok(())
}

/// Those of `packages` that are not installed.
pub fn missing<'a>(packages: &[&'a str]) -> Vec<&'a str> {
    let present = |package: &str| {
        Command::new("dpkg-query")
            .args(["-W", "-f=${db:Status-Status}", package])
            .output()
            .is_ok_and(|output| output.stdout == b"installed")
    };
    packages
        .iter()
        .copied()
        .filter(|package| !present(package))
        .collect()
}

/// Installs the Debian packages that are missing.
pub fn debian(packages: &[&str]) -> Result<()> {
    let wanted = missing(packages);
    if wanted.is_empty() {
        return Ok(());
    }
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "missing Debian packages; run as root: apt-get install {}",
            wanted.join(" ")
        );
    }
    println!("installing {}", wanted.join(" "));
    let apt = |arguments: &[&str]| {
        let mut command = process::command("apt-get");
        command
            .args(["-o", "DPkg::Lock::Timeout=300"])
            .args(arguments)
            .env("DEBIAN_FRONTEND", "noninteractive")
            // Debian's own servers of these packages are not wanted: tests start what they need.
            .env("RUNLEVEL", "1");
        command
    };
    let mut install = vec!["install", "-y", "--no-install-recommends"];
    install.extend(&wanted);
    if process::run(&mut apt(&install), APT_LIMIT, Echo::Hide)?.success() {
        return Ok(());
    }
    // The package index may be absent or old.
    process::check("apt-get update", &mut apt(&["update"]), APT_LIMIT)?;
    process::check("apt-get install", &mut apt(&install), APT_LIMIT)?;
    Ok(())
}

/// Makes /dev/fuse where a container came without the node but its kernel knows the driver.
fn device() -> Result<()> {
    if Path::new("/dev/fuse").exists() || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let script =
        "modprobe fuse 2>/dev/null || true; [ -e /dev/fuse ] || mknod -m 666 /dev/fuse c 10 229";
    process::check(
        "mknod /dev/fuse",
        &mut process::bash(script, &[""; 0]),
        APT_LIMIT,
    )?;
    Ok(())
}
