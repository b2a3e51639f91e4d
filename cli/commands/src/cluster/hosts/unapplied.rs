//! The warning for a declared option that its volume does not have.

use polyfs_schema::escape::quoted;
use polyfs_schema::host::{HostReport, UnappliedCause, UnappliedOption};
use polyfs_schema::volume::VolumeError;

use crate::advice::{Fix, polyfs_command};

pub(crate) fn text(it: &UnappliedOption) -> String {
    let cause = match &it.cause {
        UnappliedCause::DropsCopies => "it would drop copies",
        UnappliedCause::DropsSnapshots => "it would keep fewer snapshots",
        UnappliedCause::UnknownOption => "the option is unknown",
        UnappliedCause::InvalidValue => "the value is invalid",
        UnappliedCause::PredatesUpgrade => "the difference predates the upgrade",
        UnappliedCause::Differs => {
            "the volume has another value, and the option has not been edited since"
        }
        UnappliedCause::CreationOnly => "only a new volume takes it",
        UnappliedCause::ConflictingDeclarations => {
            "another service or container declares another value"
        }
        UnappliedCause::Unreadable => "its value cannot be read",
        UnappliedCause::Refused(why) => why,
    };
    format!(
        "the Docker option {}={} is not applied to volume {}: {cause}",
        it.option, it.wanted, it.volume
    )
}

pub(crate) fn fix(host: &HostReport, it: &UnappliedOption) -> Fix {
    let (polyfs, volume) = (polyfs_command(&host.installation), quoted(&it.volume));
    let (option, value) = (quoted(&it.option), quoted(&it.wanted));
    let set = match it.wanted.is_empty() {
        true => format!("{polyfs} volume set {volume} --{option}"),
        false => format!("{polyfs} volume set {volume} --{option}={value}"),
    };
    let (advice, command) = match &it.cause {
        UnappliedCause::Refused(why) if needs_copy(it, why) => (
            "Delete the option, or stop the volume's containers and copy it:",
            set.replacen(" volume set ", " volume copy ", 1),
        ),
        UnappliedCause::UnknownOption | UnappliedCause::InvalidValue => (
            "Correct it, and deploy again. The options are flags of this command:",
            format!("{polyfs} volume create --help"),
        ),
        UnappliedCause::CreationOnly => {
            let tool = match it.option.as_str() {
                "uid" => "chown",
                "gid" => "chgrp",
                _ => "chmod",
            };
            (
                "Delete the option, and change the root directory itself:",
                format!(
                    "docker run --rm --mount source={volume},target=/v,volume-driver=polyfs busybox {tool} {value} /v"
                ),
            )
        }
        UnappliedCause::ConflictingDeclarations => {
            ("Declare the same value everywhere. To apply this one:", set)
        }
        _ => (
            "Declare the volume's present value, or apply this one:",
            set,
        ),
    };
    (advice.into(), command)
}

/// Agents of every release report a refusal only as its text, which may be clipped.
fn needs_copy(it: &UnappliedOption, why: &str) -> bool {
    let refusal = VolumeError::NoPolicy(it.volume.clone());
    refusal.to_string().starts_with(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_policy_needs_a_copy() {
        let option = UnappliedOption {
            volume: "db".into(),
            option: "replicas".into(),
            wanted: "5".into(),
            cause: UnappliedCause::Refused(VolumeError::NoPolicy("db".into()).to_string()),
        };
        let (_, command) = fix(&HostReport::default(), &option);
        assert!(
            command.ends_with("volume copy db --replicas=5"),
            "{command}"
        );
    }
}
