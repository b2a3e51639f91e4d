//! How many files this process may have open: as many as the machine lets it.
//!
//! A node keeps two for each GiB of file data, and one for each connection. Most systems begin with 1024, for the sake of
//! programs that use select(2), and let a process raise that itself.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard one.
pub fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!("cannot raise the open file limit: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_as_far_as_the_machine_allows() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("it has a limit");
        setrlimit(Resource::RLIMIT_NOFILE, 64.min(hard), hard).expect("it may be lowered");
        raise_limit();
        let limits = getrlimit(Resource::RLIMIT_NOFILE);
        assert_eq!(limits, Ok((hard, hard)));
    }
}
