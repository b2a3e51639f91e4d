//! The way into the background: the same command in a child, whose first line says that it is mounted.
//!
//! Owns the bond between the two. Until it is mounted the child ends with its parent, and what it says on stderr is the
//! parent's to tell, kept in memory of the kernel's that has no name (memfd_create(2)); after that it has neither parent,
//! terminal nor working directory.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{dup2_stderr, getppid};
use polyfs_cli_support::output::{self, USAGE};

/// Set for the child that serves, to its parent's id: it has the same arguments and configuration file, and must start no
/// child of its own.
const IN_BACKGROUND: &str = "POLYFS_IN_BACKGROUND";

/// Whether this process is the one that serves.
pub fn is_child() -> bool {
    std::env::var_os(IN_BACKGROUND).is_some()
}

/// Starts the same command as a child of its own process group and waits until it says that it is mounted.
pub fn start() -> anyhow::Result<()> {
    start_with_input(Stdio::null())
}

/// Like [`start`], with `stdin` for the child.
pub fn start_with_input(stdin: Stdio) -> anyhow::Result<()> {
    let said = memfd_create(c"polyfs-mount", MFdFlags::MFD_CLOEXEC);
    let said = File::from(said.context("cannot allocate a buffer for the mount process's output")?);
    let child = start_child(stdin, said.try_clone()?)?;
    wait_mounted(child, said)
}

/// The path of this binary. It keeps the symbolic links of the command line, because an upgrade may redirect them.
pub fn own_binary() -> anyhow::Result<PathBuf> {
    let real = std::env::current_exe().context("cannot find the polyfs binary")?;
    let typed = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let search = std::env::var_os("PATH").unwrap_or_default();
    let paths = [typed.clone()]
        .into_iter()
        .chain(std::env::split_paths(&search).map(|directory| directory.join(&typed)));
    let found = paths
        .filter_map(|path| std::path::absolute(path).ok())
        .find(|path| path.canonicalize().is_ok_and(|target| target == real));
    Ok(found.unwrap_or(real))
}

fn start_child(stdin: Stdio, stderr: File) -> anyhow::Result<Child> {
    let binary = own_binary()?;
    let arguments = std::env::args_os()
        .skip(1)
        .filter(|word| word != "--daemon" && word != "--daemon=true");
    let child = Command::new(binary)
        .args(arguments)
        .env(IN_BACKGROUND, std::process::id().to_string())
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(stderr)
        .process_group(0)
        .spawn();
    child.context("cannot start the mount process")
}

fn wait_mounted(mut child: Child, mut said: File) -> anyhow::Result<()> {
    let stdout = child.stdout.take().expect("it was asked for");
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    if line.starts_with("mounted ") {
        return output::print(line.trim_end());
    }
    let status = child.wait()?;
    let mut bytes = Vec::new();
    said.rewind()?;
    said.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    // The last line is the error; the lines before it are the log.
    let text = match text.trim().rsplit_once('\n') {
        Some((log, error)) => {
            output::notice(log);
            error
        }
        None => text.trim(),
    };
    let text = text.strip_prefix("polyfs: ").unwrap_or(text);
    if text.is_empty() {
        bail!("the mount process exited: {status}; run it without --daemon to see why");
    }
    if status.code() == Some(i32::from(USAGE)) {
        return Err(output::usage(text));
    }
    bail!("{}", text.to_owned())
}

/// A parent that is interrupted takes the child with it.
pub fn stay_with_parent() -> anyhow::Result<()> {
    set_pdeathsig(Signal::SIGTERM)?;
    let parent = std::env::var(IN_BACKGROUND).unwrap_or_default();
    ensure!(
        parent == getppid().to_string(),
        "the process that started this mount has exited"
    );
    Ok(())
}

/// It is mounted: nobody is listened to, written to or stood on any more. Logs go where --log-file says.
pub fn detach() -> anyhow::Result<()> {
    set_pdeathsig(None)?;
    leave_terminal()
}

/// Gives up the working directory and stderr.
pub fn leave_terminal() -> anyhow::Result<()> {
    std::env::set_current_dir("/")?;
    dup2_stderr(File::options().write(true).open("/dev/null")?)?;
    Ok(())
}
