//! The Controller service: creates, clones, expands and deletes volumes. A volume's ID is its name.

use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::options::{self, FROM};
use polyfs_supervisor::snapshots;
use polyfs_supervisor::volumes::{self, VolumeInfo};

use crate::capability::{Access, Writers};
use crate::in_flight::InFlight;
use crate::messages::{
    CapacityRange, Confirmed, CreateVolumeRequest, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume,
};
use crate::parameters::{self, Options, Plan};
use crate::status::{Code, Result, missing, require};

/// Every call is idempotent, also after this process was killed during it.
pub struct Controller {
    dir: HostDir,
    volumes: InFlight,
}

impl Controller {
    /// Volumes get the defaults of `polyfs volume create`.
    pub fn new(dir: HostDir) -> Self {
        Self {
            dir,
            volumes: InFlight::default(),
        }
    }

    /// `CreateVolume`. The cluster continues a clone that outlasts the call.
    ///
    /// # Errors
    /// As the specification lists them.
    pub async fn create(&self, request: &CreateVolumeRequest) -> Result<Volume> {
        let name = &request.name;
        require("name", name)?;
        let mut plan = Plan::new(request)?;
        let range = request.capacity_range.clone().unwrap_or_default();
        let command = |options: &Options| {
            let words = options::create_command(name, options);
            words.map_err(|error| Code::InvalidArgument.with(error))
        };
        command(&plan.options)?;
        let _guard = self.volumes.enter(name)?;
        let existing = volumes::find(&self.dir, name).await?;
        let mut is_source_known = true;
        if let Some(source) = request
            .volume_content_source
            .as_ref()
            .and_then(|it| it.snapshot.as_ref())
        {
            match snapshots::find(&self.dir, &source.id).await? {
                Some(found) => drop(plan.options.insert(FROM.into(), found.reference)),
                // A clone outlives its snapshot, whose ID may not name the volume.
                None if existing.is_some() => is_source_known = source.id.contains('@'),
                None => {
                    return Err(Code::NotFound.with(format!("there is no snapshot {}", source.id)));
                }
            }
        }
        if let Some(volume) = &existing {
            if !parameters::satisfies(volume.size, &range) || volume.exclusive != plan.is_exclusive
            {
                return Err(Code::AlreadyExists.with(format!(
                    "volume {name} exists with another capacity or access mode"
                )));
            }
            let has_other_source = match is_source_known {
                true => volume.has_other_source(plan.options.get(FROM).map(String::as_str)),
                false => !volume.may_be_clone(),
            };
            if has_other_source {
                return Err(
                    Code::AlreadyExists.with(format!("volume {name} exists with another source"))
                );
            }
            plan.options.remove("size");
        }
        let volume = match (plan.options.get(FROM), existing) {
            (Some(_), Some(volume)) if !volume.is_ready() => {
                return Err(Code::Aborted.with(format!("volume {name} is still being cloned")));
            }
            // Repeating `volume clone` would fail, but its options may be incomplete.
            (Some(_), Some(_)) => {
                let words = options::set_command(name, &plan.options);
                let words = words.map_err(|error| Code::InvalidArgument.with(error))?;
                volumes::change(&self.dir, &words).await?
            }
            (source, _) => {
                if let Some(source) = source {
                    self.check_source(source, &range).await?;
                }
                volumes::change(&self.dir, &command(&plan.options)?).await?
            }
        };
        Ok(Volume {
            capacity_bytes: volume.size.unwrap_or(0),
            volume_id: name.clone(),
            volume_context: plan.context,
            content_source: request.volume_content_source.clone(),
        })
    }

    /// Changes nothing.
    ///
    /// # Errors
    /// If the cluster is unavailable.
    pub async fn exists(&self, id: &str) -> Result<bool> {
        Ok(volumes::find(&self.dir, id).await?.is_some())
    }

    /// A clone must have space for the data of its source. That is known only for a volume that is given by its ID.
    async fn check_source(&self, source: &str, range: &CapacityRange) -> Result<()> {
        if source.contains(['@', '/']) {
            return Ok(());
        }
        let used = find(&self.dir, source).await?.used_bytes;
        match parameters::quota(range)? {
            Some(size) if size < used => Err(Code::OutOfRange.with(format!(
                "the source {source} holds {used} bytes, more than the {size} requested"
            ))),
            _ => Ok(()),
        }
    }

    /// `DeleteVolume`. `polyfs volume restore` undoes it for 24 hours.
    ///
    /// # Errors
    /// If the volume is mounted, or the cluster is unavailable.
    pub async fn delete(&self, id: &str) -> Result<()> {
        require("volume ID", id)?;
        let _guard = self.volumes.enter(id)?;
        Ok(volumes::remove(&self.dir, id).await?)
    }

    /// `ControllerExpandVolume`: raises the quota, but never lowers or introduces one. Returns the capacity in bytes.
    ///
    /// # Errors
    /// As the specification lists them.
    pub async fn expand(&self, id: &str, range: &CapacityRange) -> Result<i64> {
        require("volume ID", id)?;
        let wanted = parameters::quota(range)?.ok_or_else(|| missing("capacity"))?;
        let _guard = self.volumes.enter(id)?;
        match find(&self.dir, id).await?.size {
            Some(size) if size < wanted => {
                let flag = format!("--size={wanted}");
                let words = ["volume", "set", "--json", &flag, "--", id].map(String::from);
                volumes::change(&self.dir, &words).await?;
                Ok(wanted)
            }
            size => Ok(size.unwrap_or(wanted)),
        }
    }

    pub(crate) async fn validate(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse> {
        require("volume ID", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume capabilities"));
        }
        let volume = find(&self.dir, &request.volume_id).await?;
        let checked = Access::parse_all(&request.volume_capabilities).and_then(|accesses| {
            let check = |access| check_access(&volume, access, &request.volume_context);
            accesses.iter().try_for_each(check)
        });
        Ok(ValidateVolumeCapabilitiesResponse {
            confirmed: checked.is_ok().then_some(Confirmed {
                volume_context: request.volume_context,
                volume_capabilities: request.volume_capabilities,
            }),
            message: checked.err().map(|it| it.message).unwrap_or_default(),
        })
    }
}

/// Fails with `NOT_FOUND` if there is no such volume.
pub(crate) async fn find(dir: &HostDir, id: &str) -> Result<VolumeInfo> {
    let volume = volumes::find(dir, id).await?;
    volume.ok_or_else(|| Code::NotFound.with(format!("there is no volume {id}")))
}

/// Fails unless the cluster enforces the access mode on this volume.
pub(crate) fn check_access(volume: &VolumeInfo, access: &Access, context: &Options) -> Result<()> {
    let name = &volume.name;
    if access.needs_exclusive() && !volume.exclusive && !parameters::permits_sharing(context) {
        return Err(Code::FailedPrecondition.with(format!(
            "the access mode admits one writing node, but volume {name} is shared; run `polyfs volume set {name} --exclusive`"
        )));
    }
    if access.writers == Writers::Many && volume.exclusive {
        return Err(Code::FailedPrecondition.with(format!(
            "the access mode admits many writing nodes, but volume {name} is exclusive; run `polyfs volume set {name} --exclusive=false`"
        )));
    }
    Ok(())
}
