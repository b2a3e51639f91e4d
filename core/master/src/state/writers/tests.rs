//! Tests of the admission and fencing of writers.

use polyfs_schema::level::Level;
use polyfs_schema::place::Salt;
use polyfs_schema::security::{NewToken, TokenEntry};
use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry, VolumeEra};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::{CloneEntry, NewClone, Quota, VolumeSettings};

use super::super::courtesy;
use super::super::tests::bootstrapped;
use super::*;
use crate::entry::Entry;

const VOLUME: VolumeId = VolumeId::DEFAULT;
const FENCED: Opened = Err(WriterRefusal::Fenced);

type Opened = Result<SessionId, WriterRefusal>;

/// Applies an entry twice, and reloads the state.
fn apply(state: &mut MasterState, entry: Entry) -> Reply {
    let reply = state.apply(entry.clone());
    assert_eq!(state.apply(entry), reply, "a duplicate changes nothing");
    let reloaded = MasterState::from_pieces(state.pieces());
    assert_eq!(reloaded.as_ref(), Some(&*state));
    reply
}

fn opened(state: &mut MasterState, entry: Entry) -> Opened {
    let reply = apply(state, entry);
    if let Reply::WriterRefused(refusal) = reply {
        return Err(refusal);
    }
    let Reply::Session(session, _) = reply else {
        panic!("{reply:?}")
    };
    Ok(session)
}

fn open_plain(state: &mut MasterState, read_only: bool) -> Opened {
    let entry = Entry::CreateSession {
        volume: "default".into(),
        read_only,
        nonce: state.header.last_session.0,
    };
    opened(state, entry)
}

fn open_as(
    state: &mut MasterState,
    token: Option<PublicKey>,
    previous: Option<SessionId>,
) -> Opened {
    let request = OpenWriter {
        volume: "default".into(),
        nonce: state.header.last_session.0,
        previous,
    };
    opened(state, Entry::CreateWriter { token, request })
}

fn mount(state: &mut MasterState) -> Opened {
    open_as(state, None, None)
}

fn resume(state: &mut MasterState, previous: SessionId) -> Opened {
    open_as(state, None, Some(previous))
}

fn expire(state: &mut MasterState, session: SessionId) {
    state.apply(Entry::EndSession { session });
    state.apply(Entry::ForgetSession { session });
}

fn held(session: SessionId, is_ending: bool) -> Opened {
    Err(WriterRefusal::Held {
        session,
        host: String::new(),
        is_ending,
    })
}

fn configure(state: &MasterState, is_on: bool) -> VolumeEntry {
    VolumeEntry::Change {
        id: VOLUME,
        revision: state.catalog.get(VOLUME).unwrap().revision,
        change: VolumeChange::Configure(VolumeSettings::default().with(Setting::Exclusive, is_on)),
    }
}

fn set_exclusive(state: &mut MasterState, is_on: bool) -> Result<(), VolumeError> {
    let entry = Entry::Volume(configure(state, is_on));
    let Reply::VolumeChanged(result) = apply(state, entry) else {
        panic!("not a volume's reply")
    };
    result.map(drop)
}

fn exclusive() -> MasterState {
    let mut state = bootstrapped();
    set_exclusive(&mut state, true).unwrap();
    state
}

fn issue(state: &mut MasterState, byte: u8, read_only: bool) -> Option<PublicKey> {
    let key = PublicKey([byte; 32]);
    let token = NewToken {
        key,
        issuer: key,
        volume: "default".into(),
        read_only,
    };
    let at = Timestamp::default();
    state.apply(Entry::Token(TokenEntry::Create { token, at }));
    Some(key)
}

#[test]
fn a_successor_waits_until_every_region_refuses_its_predecessor() {
    let state = &mut exclusive();
    assert_eq!(open_plain(state, false), Err(WriterRefusal::EpochRequired));
    open_plain(state, true).expect("a reader holds nothing");
    let session = mount(state).unwrap();
    open_plain(state, true).expect("a reader does not wait");
    assert_eq!(mount(state), held(session, false));
    state.apply(Entry::EndSession { session });
    assert_eq!(mount(state), held(session, true), "admitted too early");
    state.apply(Entry::ForgetSession { session });
    mount(state).unwrap();
}

#[test]
fn a_writer_resumes_until_a_successor_fences_it_for_good() {
    let state = &mut exclusive();
    let first = mount(state).unwrap();
    let second = resume(state, first).expect("a restarted worker does not wait");
    expire(state, first);
    assert_eq!(mount(state), held(second, false));
    expire(state, second);
    let third = resume(state, first).expect("the response that named the second was lost");
    expire(state, third);

    let successor = mount(state).unwrap();
    assert_eq!(resume(state, third), FENCED);
    expire(state, successor);
    assert_eq!(resume(state, third), FENCED, "the successor has gone");
    assert_eq!(resume(state, SessionId(u64::MAX)), FENCED);

    set_exclusive(state, false).unwrap();
    assert_eq!(open_plain(state, false), Err(WriterRefusal::EpochRequired));
    assert_eq!(resume(state, third), FENCED, "the volume is shared again");
    let shared = mount(state).unwrap();
    mount(state).unwrap();
    resume(state, successor).unwrap();
    resume(state, shared).unwrap();
}

#[test]
fn turning_it_on_adopts_the_only_live_writer_and_fences_disconnected_ones() {
    let state = &mut bootstrapped();
    let [before, kept, after] = [(); 3].map(|()| open_plain(state, false).unwrap());
    open_plain(state, true).unwrap();
    expire(state, before);
    assert!(matches!(
        set_exclusive(state, true),
        Err(VolumeError::SeveralWriters { .. })
    ));
    assert!(!is_exclusive(state, VOLUME) && state.catalog.writer_epochs().is_empty());
    state.apply(Entry::EndSession { session: after });
    let late_duplicate = Entry::Volume(configure(state, true));
    set_exclusive(state, true).unwrap();
    assert_eq!(mount(state), held(kept, false));
    expire(state, kept);
    state.apply(late_duplicate);
    assert_eq!(resume(state, before), FENCED);
    assert_eq!(resume(state, after), FENCED);
    resume(state, kept).unwrap();
}

#[test]
fn tokens_follow_the_same_rules_and_cannot_claim_anothers_epoch() {
    let state = &mut exclusive();
    let (one, two) = (issue(state, 1, false), issue(state, 2, false));
    let reader = issue(state, 3, true);
    let plain = Entry::Token(TokenEntry::OpenSession {
        token: one.unwrap(),
        volume: "default".into(),
        read_only: false,
        nonce: 99,
    });
    assert_eq!(opened(state, plain), Err(WriterRefusal::EpochRequired));
    let first = open_as(state, one, None).unwrap();
    assert!(tokens::rights(state, one.unwrap(), Some(first)).is_some());
    assert_eq!(open_as(state, one, None), held(first, false));
    assert_eq!(open_as(state, two, Some(first)), held(first, false));
    let reading = open_as(state, reader, None).unwrap();
    assert!(state.sessions[&reading].read_only);
    let second = open_as(state, one, Some(first)).expect("the reader started no epoch");
    expire(state, first);
    expire(state, second);
    open_as(state, two, None).unwrap();
    assert_eq!(open_as(state, one, Some(second)), FENCED);
}

#[test]
fn a_restored_volume_stays_exclusive_and_refuses_the_replaced_ones_writer() {
    let state = &mut exclusive();
    let writer = mount(state).unwrap();
    expire(state, writer);
    let origin = VolumeEra {
        volume: VOLUME,
        era: state.snapshots.table(VOLUME).era,
    };
    let new = NewSnapshot {
        volume: VOLUME,
        name: "s".into(),
        nonce: 1,
        is_temporary: false,
    };
    let (id, attempt) = (origin, 1);
    state.apply(Entry::Snapshot(SnapshotEntry::Begin { id, attempt }));
    state.apply(Entry::Snapshot(SnapshotEntry::Commit { new, attempt }));
    state.apply(Entry::Clone(CloneEntry::Create(NewClone {
        name: "copy".into(),
        origin,
        replaces: Some(VOLUME),
        quota: Quota::default(),
        settings: VolumeSettings::default(),
        nonce: Salt(1),
    })));
    let (old, new) = (VOLUME, state.header.last_volume);
    state.apply(Entry::Clone(CloneEntry::Copied(new, None)));
    let revision = state.catalog.get(old).unwrap().revision;
    state.apply(Entry::Clone(CloneEntry::Replace { old, revision, new }));
    assert_eq!(state.volumes["default"].id, new);

    assert_eq!(resume(state, writer), FENCED);
    let successor = mount(state).unwrap();
    assert_eq!(mount(state), held(successor, false));
    for change in [VolumeChange::Purge, VolumeChange::Forget] {
        let revision = state.catalog.get(old).unwrap().revision;
        state.apply(Entry::Volume(VolumeEntry::Change {
            id: old,
            revision,
            change,
        }));
    }
    assert!(state.catalog.writer_epochs().keys().eq([&new]));
}

#[test]
fn a_log_from_below_level_8_is_replayed_without_the_setting() {
    let state = &mut bootstrapped();
    state.level = Level(7);
    set_exclusive(state, true).unwrap();
    open_plain(state, false).unwrap();
    open_plain(state, false).unwrap();
    assert!(state.catalog.writer_epochs().is_empty());
}

/// The retention of each session, in seconds.
fn retained(state: &MasterState, contended: &[VolumeId]) -> Vec<(SessionId, u64)> {
    let all = courtesy::retentions(state, contended).into_iter();
    all.map(|(id, span)| (id, span.as_secs())).collect()
}

#[test]
fn only_the_sole_session_of_a_volume_is_retainable() {
    let state = &mut exclusive();
    let reader = open_plain(state, true).unwrap();
    assert_eq!(retained(state, &[]), []);
    let writer = mount(state).unwrap();
    assert_eq!(retained(state, &[]), [], "the reader may wait");
    state.apply(Entry::EndSession { session: reader });
    assert_eq!(retained(state, &[]), [(writer, 120)]);
    assert_eq!(retained(state, &[VOLUME]), []);
    set_exclusive(state, false).unwrap();
    assert_eq!(retained(state, &[]), [(writer, 120)]);
}

#[test]
fn a_session_without_a_timeout_is_retained_beside_others_until_it_is_replaced() {
    let state = &mut exclusive();
    let (writer, reader) = (mount(state).unwrap(), open_plain(state, true).unwrap());
    for session in [writer, reader] {
        apply(state, Entry::SetPatient(session, true));
    }
    assert_eq!(retained(state, &[]), [(writer, 3600)]);
    let mut shortened = courtesy::retentions(state, &[]);
    courtesy::shorten(&mut shortened);
    assert_eq!(shortened[&writer].as_secs(), 120);
    assert_eq!(retained(state, &[VOLUME]), []);
    resume(state, writer).unwrap();
    assert_eq!(retained(state, &[]), []);
    expire(state, writer);
    apply(state, Entry::SetPatient(writer, true));
    assert!(!courtesy::is_patient(state, writer));
}
