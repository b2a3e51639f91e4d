//! `--daemon`: runs the same command in a child process, and waits for its `mounted` line.
//!
//! Until then the child exits with its parent, and its stderr goes to a memfd that the parent prints after a failure. Once
//! mounted, the child detaches from its parent, terminal and working directory.
//!
//! The process that mounts stays in the caller's process group until it has done so: while an automounter runs the mount
//! helper, the kernel lets only the automounter's group into the mount point.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, dup2_stderr, getppid, setpgid};
use polyfs_cli_support::output::{self, USAGE};

/// Holds the parent's process ID in the child. The child has the same arguments and configuration file, and must not start
/// another child.
const IN_BACKGROUND: &str = "POLYFS_IN_BACKGROUND";

/// Whether this process is the background child.
pub fn is_child() -> bool {
    std::env::var_os(IN_BACKGROUND).is_some()
}

/// Starts the same command again, and waits until it has mounted.
pub fn start() -> anyhow::Result<()> {
    start_with_input(Stdio::null())
}

/// Like [`start`], with `stdin` for the child.
pub fn start_with_input(stdin: Stdio) -> anyhow::Result<()> {
    let stderr = memfd_create(c"polyfs-mount", MFdFlags::MFD_CLOEXEC);
    let stderr =
        File::from(stderr.context("cannot allocate a buffer for the mount process's output")?);
    let child = start_child(stdin, stderr.try_clone()?)?;
    wait_mounted(child, stderr)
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
        .spawn();
    child.context("cannot start the mount process")
}

fn wait_mounted(mut child: Child, mut stderr: File) -> anyhow::Result<()> {
    let stdout = child.stdout.take().expect("stdout is piped");
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    if line.starts_with("mounted ") {
        if crate::stale::is_enabled() {
            // It has the age of the state.
            output::notice(read_log(&mut stderr)?.trim());
        }
        return output::print(line.trim_end());
    }
    let status = child.wait()?;
    let text = read_log(&mut stderr)?;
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

fn read_log(stderr: &mut File) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    stderr.rewind()?;
    stderr.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Makes the child exit when its parent does.
pub fn exit_with_parent() -> anyhow::Result<()> {
    set_pdeathsig(Signal::SIGTERM)?;
    let parent = std::env::var(IN_BACKGROUND).unwrap_or_default();
    ensure!(
        parent == getppid().to_string(),
        "the process that started this mount has exited"
    );
    Ok(())
}

/// Detaches from the parent and the terminal after mounting. From then on, stderr is discarded.
pub fn detach() -> anyhow::Result<()> {
    set_pdeathsig(None)?;
    lead_group()?;
    leave_terminal()
}

/// Moves the child into a process group of its own.
pub(crate) fn lead_group() -> anyhow::Result<()> {
    let own = Pid::this();
    setpgid(own, own).context("cannot start a process group")
}

/// Moves a worker into the group that its keeper leads.
pub(crate) fn join_parent_group() -> anyhow::Result<()> {
    setpgid(Pid::this(), getppid()).context("cannot join the keeper's process group")
}

/// Gives up the working directory and stderr.
pub fn leave_terminal() -> anyhow::Result<()> {
    std::env::set_current_dir("/")?;
    dup2_stderr(File::options().write(true).open("/dev/null")?)?;
    Ok(())
}
