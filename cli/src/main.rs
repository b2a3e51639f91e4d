//! The `polyfs` binary: prepares the process, and runs [`polyfs_commands`].

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: polyfs_runtime_tokio::Allocator = polyfs_runtime_tokio::Allocator;

fn main() -> ExitCode {
    polyfs_fuse::run_exit_watcher();
    if let Err(error) = polyfs_mount::worker::prepare_process() {
        return polyfs_cli_support::output::fail(&error);
    }
    polyfs_runtime_tokio::prepare_heap();
    abort_on_panic();
    polyfs_commands::main()
}

/// A violated invariant aborts the process. The exception is a panic of the state database over a damaged file, which its
/// caller catches and reports.
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if polyfs_store::state::panic_is_caught() {
            return;
        }
        print(panic);
        std::process::abort();
    }));
}
