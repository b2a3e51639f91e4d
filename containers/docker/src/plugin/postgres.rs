//! Finds the data directories of PostgreSQL. It takes no file lock, and its PID file means nothing in another container.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

fn is_server(program: &str) -> bool {
    matches!(program.rsplit('/').next(), Some("postgres" | "postmaster"))
}

/// The data directory in a container's configuration, and whether its command evidently starts the server.
pub(super) fn configured(container: &Value) -> Option<(PathBuf, bool)> {
    let strings = |key| {
        let all = container["Config"][key].as_array().into_iter().flatten();
        all.filter_map(Value::as_str)
    };
    let line = strings("Entrypoint").chain(strings("Cmd"));
    let words = line.flat_map(|it| it.split([' ', '\n', ';', '"', '\'']));
    let words = Vec::from_iter(words.filter(|it| !it.is_empty()));
    let flag = words
        .windows(3)
        .find(|it| is_server(it[0]) && it[1] == "-D");
    let variable = strings("Env")
        .rev()
        .find_map(|it| it.strip_prefix("PGDATA="));
    let path = flag.map(|it| it[2]).filter(|it| it.starts_with('/'));
    // The official image passes a command that begins with a flag to the server.
    let is_official = words
        .first()
        .is_some_and(|it| it.ends_with("docker-entrypoint.sh"));
    let mut command = strings("Cmd").take(1);
    let starts =
        flag.is_some() || command.any(|it| is_server(it) || is_official && it.starts_with('-'));
    Some((path.or(variable)?.into(), starts))
}

/// A server process of this host.
pub(super) struct Server {
    /// They contain the ID of its container.
    pub(super) cgroups: String,
    /// Its working directory, as its container sees it.
    pub(super) data_dir: PathBuf,
}

/// Touches no mount.
pub(super) fn running() -> Vec<Server> {
    let server = |process: &Path| {
        let name = fs::read_to_string(process.join("comm")).ok();
        name.filter(|it| is_server(it.trim_end()))?;
        Some(Server {
            cgroups: fs::read_to_string(process.join("cgroup")).ok()?,
            data_dir: fs::read_link(process.join("cwd")).ok()?,
        })
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|it| server(&it.path())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_client_of_the_same_image_is_no_server() {
        let configured = |command: &[&str], variables: &[&str]| {
            let config =
                json!({"Entrypoint": ["docker-entrypoint.sh"], "Cmd": command, "Env": variables});
            configured(&json!({"Config": config}))
        };
        for (command, path, is_server) in [
            (&["postgres", "-c", "fsync=on"][..], "/a", true),
            (&["-c", "fsync=on"], "/a", true),
            (
                &["sh", "-c", "initdb /b; exec /bin/postgres -D '/b'"],
                "/b",
                true,
            ),
            (&["sh", "-c", "postgres -D $PGDATA"], "/a", true),
            (&["pg_dump", "-U", "postgres"], "/a", false),
            (&["sh", "-c", "sleep 9"], "/a", false),
        ] {
            assert_eq!(
                configured(command, &["PGDATA=/a"]),
                Some((path.into(), is_server))
            );
        }
        assert_eq!(configured(&["postgres"], &[]), None);
    }
}
