//! The division of the cluster's used space in `polyfs status`.

use polyfs_cli_support::format::bytes;
use polyfs_schema::volume::space::SpaceStatus;
use serde::Serialize;

/// `space` in the output of `--json`.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct SpaceSummary {
    used_bytes: u64,
    file_bytes: u64,
    snapshot_bytes: u64,
    clone_origin_bytes: u64,
    deleted_volume_bytes: u64,
    overhead_bytes: u64,
    unmeasured_regions: u64,
}

impl SpaceSummary {
    pub(crate) const fn new(status: &SpaceStatus) -> Self {
        Self {
            used_bytes: status.used_bytes(),
            file_bytes: status.file_bytes,
            snapshot_bytes: status.snapshot_bytes,
            clone_origin_bytes: status.clone_origin_bytes,
            deleted_volume_bytes: status.deleted_volume_bytes,
            overhead_bytes: status.overhead_bytes,
            unmeasured_regions: status.unmeasured_regions,
        }
    }

    /// One line, after a newline.
    pub(crate) fn to_text(self) -> String {
        let origins = match self.clone_origin_bytes {
            0 => String::new(),
            size => format!(", clone origins {}", bytes(size)),
        };
        let missing = match self.unmeasured_regions {
            0 => String::new(),
            count => format!("; regions not measured yet: {count}"),
        };
        format!(
            "\nspace: {} used before replication: files {}, snapshots {}{origins}, deleted volumes {}, overhead {}{missing}",
            bytes(self.used_bytes),
            bytes(self.file_bytes),
            bytes(self.snapshot_bytes),
            bytes(self.deleted_volume_bytes),
            bytes(self.overhead_bytes),
        )
    }
}

/// The line below a list whose sizes are incomplete, after a newline.
pub(crate) fn incomplete_note(status: Option<&SpaceStatus>) -> &'static str {
    match status.is_some_and(|it| it.unmeasured_regions > 0) {
        true => "\nnote: some regions are not measured yet, so snapshots may use more",
        false => "",
    }
}
