//! Makes the binary tarball, the Debian package and the container image.
//!
//! The tarball and the package hold the same files, for the prefixes /usr/local and /usr.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::platform::Platform;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Files and directories of the repository, and their places below the prefix.
const COPIED: &[(&str, &str)] = &[
    ("contrib/mount/umount.sh", "sbin/umount.fuse.polyfs"),
    ("contrib/mount/umount.sh", "sbin/umount.fuseblk.polyfs"),
    (
        "contrib/mount/mount.polyfs.8",
        "share/man/man8/mount.polyfs.8",
    ),
    ("LICENSE", "share/doc/polyfs/copyright"),
    ("README.md", "share/doc/polyfs/README.md"),
    ("CHANGELOG.md", "share/doc/polyfs/CHANGELOG.md"),
    ("docs", "share/doc/polyfs/docs"),
    ("contrib/monitoring", "share/doc/polyfs/contrib/monitoring"),
    ("docker/polyfs.yml", "share/doc/polyfs/docker/polyfs.yml"),
    ("docker/compose.yml", "share/doc/polyfs/docker/compose.yml"),
    (
        "docker/encrypted.yml",
        "share/doc/polyfs/docker/encrypted.yml",
    ),
    ("docker/examples", "share/doc/polyfs/docker/examples"),
    (
        "kubernetes/polyfs.yml",
        "share/doc/polyfs/kubernetes/polyfs.yml",
    ),
    ("kubernetes/chart", "share/doc/polyfs/kubernetes/chart"),
    (
        "kubernetes/examples",
        "share/doc/polyfs/kubernetes/examples",
    ),
];

/// Makes packages for one architecture. All paths are absolute.
pub struct Packager<'a> {
    /// The repository.
    pub root: &'a Path,
    /// The binary, which is not modified.
    pub binary: &'a Path,
    /// An existing output directory.
    pub out: &'a Path,
    pub platform: &'a Platform,
}

impl Packager<'_> {
    /// Makes the tarball and returns its path.
    pub fn tarball(&self) -> Result<PathBuf> {
        let (staging, name) = (tempfile::tempdir_in(self.out)?, self.base_name());
        let tree = staging.path().join(&name);
        self.stage(&tree, "/usr/local", "site-functions")?;
        normalise_modes(&tree)?;
        let path = self.out.join(format!("{name}.tar.gz"));
        let mut tar = Command::new("tar");
        tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"]);
        output(tar.arg(&path).arg(name).current_dir(staging.path()))?;
        Ok(path)
    }

    /// Makes the Debian package and returns its path.
    pub fn deb(&self) -> Result<PathBuf> {
        let staging = tempfile::tempdir_in(self.out)?;
        let tree = staging.path().join("debian/polyfs");
        self.stage(&tree.join("usr"), "/usr", "vendor-completions")?;
        fs::create_dir_all(tree.join("etc/polyfs"))?;
        for name in ["postinst", "prerm", "postrm"] {
            self.copy(
                "contrib/debian/maintainer.sh",
                &tree.join("DEBIAN").join(name),
            )?;
        }
        let in_tree =
            |words: &[&str]| output(Command::new(words[0]).args(&words[1..]).current_dir(&tree));
        let sums = in_tree(&["find", "usr", "-type", "f", "-exec", "md5sum", "{}", "+"])?;
        write(&tree.join("DEBIAN/md5sums"), &sums)?;
        let architecture = match self.platform {
            Platform::Native => in_tree(&["dpkg", "--print-architecture"])?,
            Platform::Arm64 { .. } => "arm64".into(),
        };
        let size = in_tree(&["du", "-sk", "--apparent-size"])?;
        let libraries = self.library_dependencies(staging.path())?;
        let depends: Vec<_> = libraries.as_deref().into_iter().chain(["fuse3"]).collect();
        let control = fs::read_to_string(self.root.join("contrib/debian/control.in"))?
            .replace("@VERSION@", VERSION)
            .replace("@ARCHITECTURE@", architecture.trim())
            .replace("@SIZE@", size.split('\t').next().unwrap_or_default())
            .replace("@DEPENDS@", &depends.join(", "));
        write(&tree.join("DEBIAN/control"), &control)?;
        normalise_modes(&tree)?;
        let path = self
            .out
            .join(format!("polyfs_{VERSION}_{}.deb", architecture.trim()));
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]);
        output(dpkg.arg(&tree).arg(&path))?;
        Ok(path)
    }

    /// The packages with the libraries that the binary in `staging` needs, as a `Depends` value.
    fn library_dependencies(&self, staging: &Path) -> Result<Option<String>> {
        let binary = "debian/polyfs/usr/bin/polyfs";
        if *self.platform != Platform::Native {
            // dpkg-shlibdeps would need the foreign libraries to be installed.
            let mut readelf = Command::new(self.platform.tool("readelf"));
            let versions = output(
                readelf
                    .args(["--version-info", binary])
                    .current_dir(staging),
            )?;
            let (major, minor) =
                newest_glibc(&versions).context("the binary does not use glibc")?;
            return Ok(Some(format!("libc6 (>= {major}.{minor}), libgcc-s1")));
        }
        // dpkg-shlibdeps runs only in what looks like a source package.
        write(&staging.join("debian/control"), "Source: polyfs\n")?;
        let mut shlibdeps = Command::new("dpkg-shlibdeps");
        let libraries = output(shlibdeps.args(["-O", binary]).current_dir(staging))?;
        Ok(libraries
            .trim()
            .strip_prefix("shlibs:Depends=")
            .map(String::from))
    }

    fn base_name(&self) -> String {
        format!("polyfs-{VERSION}-{}-linux", self.platform.architecture())
    }

    /// Makes the container image and returns its path.
    pub fn image(&self) -> Result<PathBuf> {
        let path = self.out.join(format!("{}-image.tar", self.base_name()));
        crate::image::build(self.root, self.binary, &path, self.platform)?;
        Ok(path)
    }

    /// Fills `tree` with the files to be installed at `prefix`. zsh searches a different directory in each prefix.
    fn stage(&self, tree: &Path, prefix: &str, zsh_directory: &str) -> Result<()> {
        let polyfs = tree.join("bin/polyfs");
        create_parent(&polyfs)?;
        output(
            Command::new(self.platform.tool("strip"))
                .arg("-o")
                .arg(&polyfs)
                .arg(self.binary),
        )?;
        for (from, to) in COPIED {
            self.copy(from, &tree.join(to))?;
        }
        symlink("../bin/polyfs", tree.join("sbin/mount.polyfs"))?;
        let generator = tree.join("lib/systemd/system-generators/polyfs-fstab-generator");
        create_parent(&generator)?;
        symlink("../../../bin/polyfs", generator)?;
        for unit in fs::read_dir(self.root.join("contrib/systemd"))? {
            let unit = unit?;
            let text = fs::read_to_string(unit.path())?.replace("/usr/local", prefix);
            write(
                &tree.join("lib/systemd/system").join(unit.file_name()),
                &text,
            )?;
        }
        for (shell, path) in [
            ("bash", "share/bash-completion/completions/polyfs"),
            ("fish", "share/fish/vendor_completions.d/polyfs.fish"),
            ("zsh", &format!("share/zsh/{zsh_directory}/_polyfs")),
        ] {
            let script = output(self.platform.command(&polyfs).args(["completions", shell]))?;
            write(&tree.join(path), &script)?;
        }
        let man = tree.join("share/man");
        output(
            self.platform
                .command(&polyfs)
                .arg("man-pages")
                .arg(man.join("man1")),
        )?;
        output(Command::new("gzip").arg("-9nr").arg(man)).map(drop)
    }

    fn copy(&self, from: &str, to: &Path) -> Result<()> {
        create_parent(to)?;
        output(
            Command::new("cp")
                .arg("-rT")
                .arg(self.root.join(from))
                .arg(to),
        )
        .map(drop)
    }
}

/// The highest version such as `GLIBC_2.34` in the output of readelf.
fn newest_glibc(text: &str) -> Option<(u32, u32)> {
    let versions = text.split_whitespace().filter_map(|word| {
        let mut numbers = word.strip_prefix("GLIBC_")?.split('.').map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    });
    versions.max()
}

fn create_parent(path: &Path) -> Result<()> {
    Ok(path.parent().map_or(Ok(()), fs::create_dir_all)?)
}

fn write(path: &Path, text: &str) -> Result<()> {
    create_parent(path)?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Makes the modes in a tree independent of the builder's umask.
fn normalise_modes(tree: &Path) -> Result<()> {
    output(
        Command::new("chmod")
            .args(["-R", "u=rwX,go=rX,a-s"])
            .arg(tree),
    )
    .map(drop)
}

/// The standard output of a command that must succeed.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| {
        format!(
            "cannot run {}; is it installed?",
            command.get_program().display()
        )
    })?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn glibc_versions_are_compared_as_numbers() {
        let text =
            "Name: GLIBC_2.9 Name: GLIBC_2.34 Name: GLIBC_2.3.4 Name: GLIBC_PRIVATE GCC_4.2.0";
        assert_eq!(super::newest_glibc(text), Some((2, 34)));
    }
}
