//! Translates a `CreateVolume` request into the volume options that Docker also uses.

use std::collections::BTreeMap;

use polyfs_supervisor::options::{
    EXCLUSIVE, FROM, ROOT_KEYS, asks_for_exclusive, check_key, imply_exclusive,
};

use crate::capability::{Access, Writers, check_filesystem_type};
use crate::messages::{AccessMode, CapacityRange, CreateVolumeRequest, Mode, VolumeCapability};
use crate::status::{Code, Result, require};

/// The smallest quota that a volume can have.
const SIZE_MIN: i64 = 8 << 10;
/// Parameters with this prefix are for the orchestrator, not for the driver.
pub(crate) const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
const FILESYSTEM_TYPE: &str = "csi.storage.k8s.io/fstype";

pub(crate) type Options = BTreeMap<String, String>;

/// A volume to create.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) options: Options,
    pub(crate) is_exclusive: bool,
    /// Returned with each later call for the volume.
    pub(crate) context: Options,
}

impl Plan {
    pub(crate) fn new(request: &CreateVolumeRequest) -> Result<Self> {
        let invalid = |message: &str| Err(Code::InvalidArgument.with(message));
        let accesses = Access::parse_all(&request.volume_capabilities)?;
        if !request.mutable_parameters.is_empty() {
            return invalid("mutable parameters are not supported; see `polyfs volume set --help`");
        }
        let mut options = volume_options(&request.parameters)?;
        let has_many_writers = accesses.iter().any(|it| it.writers == Writers::Many);
        let needs_exclusive = accesses.iter().any(Access::needs_exclusive);
        // Only an exclusive volume can keep this promise, so a class that opts out does not weaken it.
        let is_single_writer = |it: &VolumeCapability| {
            it.access_mode.as_ref().map(AccessMode::mode) == Some(Mode::SingleNodeSingleWriter)
        };
        if permits_sharing(&options) && request.volume_capabilities.iter().any(is_single_writer) {
            options.remove(EXCLUSIVE);
        }
        let is_exclusive = imply_exclusive(|key| options.get(key).map(String::as_str))
            || (needs_exclusive && !has_many_writers && !permits_sharing(&options));
        if is_exclusive && has_many_writers {
            return invalid(
                "an exclusive volume cannot have writers on many nodes; use a class without the parameters exclusive and for, or drop that access mode",
            );
        }
        if let Some(source) = &request.volume_content_source {
            let ((Some(origin), None) | (None, Some(origin))) = (&source.volume, &source.snapshot)
            else {
                return invalid("the source must be either a volume or a snapshot");
            };
            require("source ID", &origin.id)?;
            if options.insert(FROM.into(), origin.id.clone()).is_some() {
                return invalid("the parameter from cannot be combined with a data source");
            }
            // A clone keeps the root of its source, and a class must be able to clone its own volumes.
            options.retain(|key, _| !ROOT_KEYS.contains(&key.as_str()));
        }
        // A clone would inherit the option. Otherwise it is left out, for clusters that do not know it.
        if is_exclusive || options.contains_key(FROM) {
            let value = is_exclusive.to_string();
            options.entry(EXCLUSIVE.into()).or_insert(value);
        }
        // A shared clone would inherit a mode that its own class has not chosen.
        if !is_exclusive && options.contains_key(FROM) {
            let metadata = options.entry("metadata".into());
            metadata.or_insert_with(|| "durable".into());
        }
        if let Some(size) = quota(&request.capacity_range.clone().unwrap_or_default())? {
            options.insert("size".into(), size.to_string());
        }
        let opt_out =
            (needs_exclusive && !is_exclusive).then(|| (EXCLUSIVE.into(), "false".into()));
        Ok(Self {
            options,
            is_exclusive,
            context: opt_out.into_iter().collect(),
        })
    }
}

/// Checks the names of the parameters, and drops the reserved ones.
fn volume_options(parameters: &Options) -> Result<Options> {
    if parameters.contains_key("size") {
        return Err(Code::InvalidArgument
            .with("the parameter size is not allowed: the requested capacity sets it"));
    }
    if let Some(kind) = parameters.get(FILESYSTEM_TYPE) {
        check_filesystem_type(kind)?;
    }
    let mut options = parameters.clone();
    options.retain(|key, _| !key.starts_with(RESERVED_PREFIX));
    for key in options.keys() {
        check_key(key, &["size"]).map_err(|error| Code::InvalidArgument.with(error))?;
    }
    Ok(options)
}

/// Whether a volume's context lets a single-node access mode use a shared volume.
pub(crate) fn permits_sharing(context: &Options) -> bool {
    context.contains_key(EXCLUSIVE) && !asks_for_exclusive(context.get(EXCLUSIVE))
}

/// The quota in bytes, or `None` if the range is open at both ends.
pub(crate) fn quota(range: &CapacityRange) -> Result<Option<i64>> {
    let (required, limit) = (range.required_bytes, range.limit_bytes);
    let size = if required > 0 { required } else { limit }.max(SIZE_MIN);
    match (required, limit) {
        (0, 0) => Ok(None),
        _ if required < 0 || limit < 0 => {
            Err(Code::InvalidArgument.with("the capacity is negative"))
        }
        (_, 1..) if size > limit => Err(Code::OutOfRange.with(format!(
            "the volume needs {size} bytes, but the limit is {limit}"
        ))),
        _ => Ok(Some(size)),
    }
}

/// Whether a volume with this quota, or with none, satisfies the range.
pub(crate) fn satisfies(size: Option<i64>, range: &CapacityRange) -> bool {
    let size = size.unwrap_or(i64::MAX);
    size >= range.required_bytes && (range.limit_bytes == 0 || size <= range.limit_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Mode::{MultiNodeMultiWriter, MultiNodeReaderOnly, SingleNodeMultiWriter};
    use crate::messages::VolumeContentSource;

    fn request(modes: &[Mode], parameters: &[(&str, &str)]) -> CreateVolumeRequest {
        let capability = |mode: &Mode| VolumeCapability::filesystem(*mode, &[]);
        let parameter = |&(key, value): &(&str, &str)| (key.into(), value.into());
        CreateVolumeRequest {
            volume_capabilities: modes.iter().map(capability).collect(),
            parameters: parameters.iter().map(parameter).collect(),
            ..CreateVolumeRequest::default()
        }
    }

    #[test]
    fn a_volume_for_one_writing_node_is_exclusive_unless_it_opts_out() {
        let plan = |modes: &[Mode], parameters: &[(&str, &str)]| {
            let plan = Plan::new(&request(modes, parameters)).unwrap();
            let option = asks_for_exclusive(plan.options.get(EXCLUSIVE));
            assert_eq!(option, plan.is_exclusive);
            (plan.is_exclusive, permits_sharing(&plan.context))
        };
        let (once, many, readers) = (
            SingleNodeMultiWriter,
            MultiNodeMultiWriter,
            MultiNodeReaderOnly,
        );
        assert_eq!(plan(&[once], &[]), (true, false));
        assert_eq!(plan(&[readers, once], &[]), (true, false));
        assert_eq!(plan(&[once], &[(EXCLUSIVE, "false")]), (false, true));
        let one_pod = Mode::SingleNodeSingleWriter;
        assert_eq!(plan(&[one_pod], &[(EXCLUSIVE, "false")]), (true, false));
        assert_eq!(plan(&[once, many], &[]), (false, true));
        assert_eq!(plan(&[many], &[]), (false, false));
        assert_eq!(plan(&[readers], &[]), (false, false));
        assert!(Plan::new(&request(&[many], &[(EXCLUSIVE, "true")])).is_err());
        let (preset, shared) = (("for", "database"), (EXCLUSIVE, "false"));
        assert_eq!(plan(&[once], &[preset]), (true, false));
        assert_eq!(plan(&[many], &[preset, shared]), (false, false));
        assert!(Plan::new(&request(&[many], &[preset])).is_err());
    }

    #[test]
    fn a_shared_clone_does_not_inherit_exclusivity() {
        let mut request = request(&[MultiNodeMultiWriter], &[("uid", "7")]);
        request.volume_content_source = Some(VolumeContentSource::clone_of("db".into()));
        let options = Plan::new(&request).unwrap().options;
        assert_eq!([&options[FROM], &options[EXCLUSIVE]], ["db", "false"]);
        assert!(!options.contains_key("uid"));
        request.parameters.insert(FROM.into(), "other".into());
        assert!(Plan::new(&request).is_err());
    }

    #[test]
    fn a_shared_volume_defers_metadata_only_by_its_own_parameter() {
        let mode = |access, parameters: &[(&str, &str)]| {
            let mut plan = Plan::new(&request(&[access], parameters)).unwrap();
            plan.options.remove("metadata").unwrap_or_default()
        };
        let (source, chosen) = ((FROM, "db"), ("metadata", "deferred"));
        assert_eq!(mode(MultiNodeMultiWriter, &[]), "");
        assert_eq!(mode(MultiNodeMultiWriter, &[source]), "durable");
        assert_eq!(mode(MultiNodeMultiWriter, &[source, chosen]), "deferred");
        assert_eq!(mode(Mode::SingleNodeWriter, &[source]), "");
    }

    #[test]
    fn the_quota_lies_within_the_range() {
        let quota = |required_bytes, limit_bytes| {
            let range = CapacityRange {
                required_bytes,
                limit_bytes,
            };
            let size = quota(&range).map_err(|status| status.code)?;
            assert!(satisfies(size, &range));
            Ok(size)
        };
        assert_eq!(quota(0, 0), Ok(None));
        assert_eq!(quota(1, 0), Ok(Some(SIZE_MIN)));
        assert_eq!(quota(0, 1 << 20), Ok(Some(1 << 20)));
        assert_eq!(quota(1 << 20, 1 << 30), Ok(Some(1 << 20)));
        assert_eq!(quota(1 << 30, 1 << 20), Err(Code::OutOfRange));
        assert_eq!(quota(0, 100), Err(Code::OutOfRange));
        assert_eq!(quota(-1, 0), Err(Code::InvalidArgument));
    }

    #[test]
    fn reserved_parameters_are_dropped_and_size_is_not_offered() {
        let plan =
            |key: &str, value: &str| Plan::new(&request(&[MultiNodeMultiWriter], &[(key, value)]));
        assert!(plan(FILESYSTEM_TYPE, "polyfs").unwrap().options.is_empty());
        assert!(
            plan("csi.storage.k8s.io/pvc/name", "db")
                .unwrap()
                .options
                .is_empty()
        );
        assert!(plan("snapshot-limit", "5Gi").is_ok());
        assert!(plan("snapshot-dir", "off").is_ok());
        assert!(plan("erasure_after", "7d").is_ok());
        assert!(plan(FILESYSTEM_TYPE, "ext4").is_err());
        assert!(plan("size", "1G").is_err());
        let message = plan("shedule", "x").unwrap_err().message;
        assert!(
            message.contains("schedule") && !message.contains("size"),
            "{message}"
        );
    }
}
