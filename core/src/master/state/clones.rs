//! What the entries of clones and restores do to the master's volumes, snapshots and tokens.

use alloc::collections::BTreeSet;
use alloc::format;

use super::{MasterState, Volume};
use crate::ids::VolumeId;
use crate::master::entry::Reply;
use crate::master::events::Topic;
use crate::planted;
use crate::snapshot::{Holder, VolumeEra};
use crate::volume::{
    CloneEntry, CloneRecord, NewClone, Phase, VolumeChange, VolumeEntry, VolumeError,
    VolumeOptions, VolumeRecord, replaced_name,
};

pub(super) fn apply(state: &mut MasterState, entry: CloneEntry) -> Reply {
    let changed = match entry {
        CloneEntry::Create(new) => create(state, new),
        CloneEntry::Copied(id, borrowed) => copied(state, id, borrowed.as_ref()),
        CloneEntry::Replace { old, revision, new } => replace(state, old, revision, new),
    };
    Reply::VolumeChanged(changed.and_then(|id| Ok((id, record(state, id)?))))
}

fn record(state: &MasterState, id: VolumeId) -> Result<VolumeRecord, VolumeError> {
    state
        .catalog
        .get(id)
        .cloned()
        .ok_or_else(|| VolumeError::NotFound(format!("with ID {}", id.0)))
}

fn create(state: &mut MasterState, new: NewClone) -> Result<VolumeId, VolumeError> {
    let NewClone {
        name,
        origin,
        replaces,
        quota,
        settings,
        nonce,
    } = new;
    let clones = state.catalog.clones();
    let restores = replaces.map(|old| clones.get(&old).and_then(|it| it.restores).unwrap_or(old));
    let is_same = |(id, volume): &(VolumeId, &VolumeRecord)| {
        let is_resumed = volume.name == name && volume.phase == Phase::Creating;
        clones
            .get(id)
            .is_some_and(|it| (it.origin, it.restores) == (origin, restores))
            && (is_resumed || volume.root.salt == nonce)
    };
    if let Some((id, _)) = state.catalog.iter().find(is_same) {
        return Ok(id);
    }
    // A source that is being purged is about to lose the pins that the clone inherits.
    let source = record(state, origin.volume)?;
    if source.phase == Phase::Purging || state.snapshots.get(origin).is_none() {
        return Err(VolumeError::Conflict(source.name));
    }
    let (before, now) = (
        state.header.last_volume,
        state.applying_at.unwrap_or_default(),
    );
    let entry = VolumeEntry::CreateWith {
        name,
        quota,
        root: VolumeOptions::default().root(nonce),
        settings,
    };
    let created = state
        .catalog
        .apply(entry, now, &mut state.header.last_volume, &|_| false)?;
    if created.id <= before {
        return Err(VolumeError::Exists(created.record.name));
    }
    state.catalog.insert_clone(
        created.id,
        CloneRecord {
            origin,
            restores,
            is_copied: false,
        },
    );
    let mut pins = BTreeSet::from([origin]);
    if !planted!("clone_inherits_no_pins") {
        pins.extend(state.snapshots.pinned_by(Holder::Volume(origin.volume)));
    }
    state.snapshots.set_pins(Holder::Volume(created.id), &pins);
    Ok(created.id)
}

fn copied(
    state: &mut MasterState,
    id: VolumeId,
    borrowed: Option<&BTreeSet<VolumeEra>>,
) -> Result<VolumeId, VolumeError> {
    let revision = record(state, id)?.revision;
    let Some((_, clone)) = state.catalog.copying().find(|(other, _)| *other == id) else {
        return Ok(id);
    };
    state.catalog.insert_clone(
        id,
        CloneRecord {
            is_copied: true,
            ..clone
        },
    );
    if let Some(borrowed) = borrowed {
        state.snapshots.set_pins(Holder::Volume(id), borrowed);
    }
    if clone.restores.is_none() {
        state.change_volume(VolumeEntry::Change {
            id,
            revision,
            change: VolumeChange::Activate,
        });
    }
    Ok(id)
}

fn replace(
    state: &mut MasterState,
    old: VolumeId,
    revision: u64,
    new: VolumeId,
) -> Result<VolumeId, VolumeError> {
    let (previous, copy) = (record(state, old)?, record(state, new)?);
    if copy.phase == Phase::Ready {
        return Ok(new);
    }
    let (name, aside) = (previous.name.clone(), replaced_name(&previous.name, old));
    let is_copied = copy.phase == Phase::Creating
        && state
            .catalog
            .clones()
            .get(&new)
            .is_some_and(|it| it.is_copied);
    if !is_copied || previous.phase != Phase::Ready || previous.revision != revision {
        return Err(VolumeError::Conflict(name));
    }
    if state.catalog.named(&aside).is_some() {
        return Err(VolumeError::Conflict(aside));
    }
    if state
        .sessions
        .values()
        .any(|it| it.volume == old && !it.ended)
        && !planted!("mounted_volume_restored")
    {
        return Err(VolumeError::Mounted {
            name,
            hosts: alloc::vec::Vec::new(),
        });
    }
    let what =
        format!("volume {name} was restored from a snapshot; its previous state is volume {aside}");
    let tree = state.volumes.insert(
        name,
        Volume {
            id: new,
            root: new.root(),
        },
    );
    state.volumes.extend(tree.map(|tree| (aside.clone(), tree)));
    // The root's options stay, so that a repeated `volume create` still agrees with the volume.
    let root = crate::volume::RootSpec {
        salt: copy.root.salt,
        ..previous.root
    };
    state.catalog.insert(
        new,
        VolumeRecord {
            root,
            revision: copy.revision + 1,
            ..previous.clone()
        },
    );
    state.catalog.insert(
        old,
        VolumeRecord {
            name: aside,
            revision: revision + 1,
            ..previous
        },
    );
    state.catalog.configure(new, state.catalog.settings(old));
    for token in state
        .tokens
        .values_mut()
        .filter(|it| it.rights.volume == old)
    {
        token.rights.volume = new;
    }
    state.tell(Topic::Operator, what, super::nodes::ORDERED);
    Ok(new)
}
