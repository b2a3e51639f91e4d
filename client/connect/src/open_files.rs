//! Raises the limit on open files.
//!
//! A node keeps two files open per GiB of file data, and one per connection. Most systems set a soft limit of 1024 for
//! programs that use select(2).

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
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("it has a limit");
        setrlimit(Resource::RLIMIT_NOFILE, 64.min(hard), hard).expect("it may be lowered");
        raise_limit();
        let limits = getrlimit(Resource::RLIMIT_NOFILE);
        assert_eq!(limits, Ok((hard, hard)));
    }
}
