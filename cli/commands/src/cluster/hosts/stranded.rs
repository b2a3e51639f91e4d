//! The warning of files that were written to a host's own disk, below a volume's mount point.

use polyfs_schema::escape::quoted;
use polyfs_schema::host::HostReport;

use crate::advice::Fix;

pub(super) fn message(host: &HostReport, path: &str) -> String {
    format!(
        "{path} on {} has stranded files: they were written while a volume was not mounted, and are only on that host's disk",
        host.name
    )
}

pub(super) fn fix(host: &HostReport, path: &str) -> Fix {
    (
        format!(
            "On {}, copy those that you need into their volume, and then remove the directory. To list them:",
            host.name
        ),
        format!("sudo ls -lAR {}", quoted(path)),
    )
}
