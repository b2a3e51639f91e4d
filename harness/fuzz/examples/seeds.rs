//! Writes the seed inputs into `corpus/`: real frames, logs, records and snapshot pieces, one value of each variant of
//! each type, and random calls.
//!
//! Run `cargo run -p polyfs-fuzz --example seeds` after changing a format or adding a type. The output is
//! deterministic, and inputs that a fuzzer has found are kept.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use polyfs_fuzz::{fold, play, samples, values};
use polyfs_memory_disk::Rng;
use polyfs_model::script::Script;
use polyfs_net::frame;
use polyfs_net::replica::{Membership, Vote, log_id};
use polyfs_net::wire::{
    AppendHead, Dialler, Ends, EntryHead, Hello, Message, Reply, SnapshotPiece, WIRE_VERSION,
};
use polyfs_raft::types::GroupCommand;
use polyfs_schema::admin::{Order, Request as AdminRequest};
use polyfs_schema::codec;
use polyfs_schema::heartbeat::{Heartbeat, NodeReport, SpaceShortage};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId, ReplicaId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::{HealthReason, List, RefusalReason};
use polyfs_schema::status::Vitals;
use polyfs_schema::typed_reasons::{CommandOutcome, TypedStatus};

/// The number of calls in one seed input.
const CALLS: usize = 48;

fn main() -> std::io::Result<()> {
    let manifest = include_bytes!("../../../sync/briefcase/testdata/manifest.json");
    write("briefcase", "manifest", manifest)?;
    let changes = include_bytes!("../../../sync/mirror/testdata/changes-v1");
    write("mirror", "changes", changes)?;
    let messages = include_bytes!("../../../core/schema/testdata/messages.txt");
    write("messages", "released", messages)?;
    for name in ["gnu", "libarchive", "pax-0.0", "pax-1.0"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../sync/transfer/testdata");
        write(
            "tar",
            name,
            &std::fs::read(folder.join(format!("{name}.tar")))?,
        )?;
    }
    for name in ["journal", "manifest", "pack-list", "segment"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../sync/backup/testdata");
        write("backup", name, &std::fs::read(folder.join(name))?)?;
    }
    write_messages()?;
    write_values()?;
    write_frames()?;
    write_log()?;
    write_state()?;
    write_requests()?;
    write_config()?;
    write_region()
}

/// The path of an input.
fn file(target: &str, name: &str) -> std::io::Result<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target);
    std::fs::create_dir_all(&folder)?;
    Ok(folder.join(name.replace([' ', '\''], "-")))
}

fn write(target: &str, name: &str, input: &[u8]) -> std::io::Result<()> {
    std::fs::write(file(target, name)?, input)
}

/// The messages that contain encoded values, which random samples do not reach.
fn write_messages() -> std::io::Result<()> {
    let (id, node, replicas) = (1, NodeId(2), Vec::new());
    let heartbeat = Heartbeat {
        report: NodeReport { node, replicas },
        vitals: Vitals::default(),
        knows: 3,
    };
    let extras = HeartbeatExtras {
        terms: Some([(ReplicaId(4), 5)].into()),
        slow_uplink: Some(1 << 20),
        shortage: Some(SpaceShortage {
            blocked: [ReplicaId(4)].into(),
            limit_bytes: 1 << 30,
        }),
        ..HeartbeatExtras::default()
    };
    let body = extras.into_call(heartbeat);
    write(
        "messages",
        "heartbeat",
        &codec::encode(&Message::Call { id, body }),
    )?;

    let write_reply = |name, reply| {
        let body = Reply::Master(reply);
        write(
            "messages",
            name,
            &codec::encode(&Message::Reply { id, body }),
        )
    };
    let refusal = CommandOutcome::Refused(RefusalReason::NodeRunning { node }.into());
    let answer = refusal.to_answer(&AdminRequest::TypedOrder(Order::MarkDead { node }));
    write_reply("refusal", MasterReply::Operator(answer))?;

    let empty = codec::decode("status", &[0; 15]).expect("each field of a status can be zero");
    let nodes = List::abridged(vec![node, NodeId(3)], 1);
    let status = TypedStatus::new(empty, vec![HealthReason::OftenAway { nodes }]);
    write_reply("status", status.into_reply(&MasterRequest::TypedStatus))
}

/// One of each variant, as the encoder writes it.
fn write_values() -> std::io::Result<()> {
    for decoder in values::decoders() {
        let mut rng = Rng::new(7);
        let mut samples = samples::of_each_variant(&mut rng, decoder);
        if samples.is_empty() {
            samples = samples::of(&mut rng, decoder);
            samples.truncate(1);
        }
        for (number, sample) in samples.iter().enumerate() {
            let value = (decoder.again)(sample).expect("a sample is a value");
            let input = [&values::tag(decoder)[..], &value].concat();
            write("values", &format!("{}-{number}", decoder.name), &input)?;
        }
    }
    Ok(())
}

/// A node's handshake, and the frames that carry entries and a snapshot piece to a follower.
fn write_frames() -> std::io::Result<()> {
    let hello = Message::Hello(Hello {
        version: WIRE_VERSION,
        cluster: ClusterId(7),
        expects: None,
        from: Dialler::Mount,
        levels: Levels::BUILD,
        level: Some(Level::FIRST),
    });
    let command = GroupCommand::new(&5_u64, Bytes::from_static(b"what is written"));
    let membership = Membership::new_with_defaults(vec![[1, 2].into()], [1, 2, 3]);
    let membership = [&[0x81][..], &codec::encode_versioned(1, &membership)].concat();
    // Raft's own entries and a command; see docs/reference/format.md.
    let heads: [(Bytes, usize); 3] = [
        (Bytes::from_static(&[0x80]), 0),
        (command.head, command.payload.len()),
        (membership.into(), 0),
    ];
    let entry = |(index, (head, payload)): (u64, (Bytes, usize))| EntryHead {
        term: 3,
        index,
        head,
        payload_bytes: u32::try_from(payload).expect("it is short"),
    };
    let append = Message::Append {
        ends: Ends {
            group: GroupId(4),
            from: ReplicaId(1),
            to: ReplicaId(2),
        },
        stream: 1,
        head: AppendHead {
            vote: Vote::new_committed(3, 1),
            prev: None,
            commit: Some(log_id(3, 1)),
            acknowledged: None,
            entries: (1..).zip(heads).map(entry).collect(),
        },
    };
    let frames = [
        ("hello", hello.frame(vec![])),
        ("append", append.frame(vec![command.payload])),
    ];
    let mut stream = Vec::new();
    for (name, frame) in frames {
        let bytes = frame::encode(&frame).expect("it is short");
        write("frames", name, &bytes)?;
        stream.extend_from_slice(&bytes);
    }
    write("frames", "both", &stream)
}

/// The golden log, which has a record of each kind: unchanged, and with the flags that fix checksums after a mutation.
fn write_log() -> std::io::Result<()> {
    let golden = include_bytes!("../../../store/testdata/format/v1/log-0001");
    let mut input = fold(golden);
    for (seals, name) in [
        (0, "as-written"),
        (1, "batches-sealed"),
        (3, "records-sealed"),
    ] {
        input[0] = seals;
        write("log", name, &input)?;
    }
    Ok(())
}

fn calls(rng: &mut Rng, shape: u8, calls: usize) -> Vec<u8> {
    let bytes = (0..calls * Script::CALL_BYTES).map(|_| rng.roll().to_le_bytes()[0]);
    std::iter::once(shape).chain(bytes).collect()
}

fn write_region() -> std::io::Result<()> {
    let mut rng = Rng::new(7);
    for shape in 0..16 {
        let input = calls(&mut rng, shape, CALLS);
        write("region", &format!("shape-{shape:02}"), &input)?;
    }
    Ok(())
}

/// A region's state after some calls, as records for the audit and as snapshot pieces.
fn write_state() -> std::io::Result<()> {
    let mut rng = Rng::new(7);
    for shape in 0..4 {
        let world = play(&calls(&mut rng, shape, CALLS));
        for (group, replicas) in world.states() {
            let mut records = Vec::new();
            let mut pairs = Vec::new();
            for (key, value) in replicas[0].pairs() {
                let short = u8::try_from(key.len()).expect("keys are short");
                let length = u16::try_from(value.len()).expect("so are values here");
                records.push(short);
                records.extend_from_slice(&length.to_le_bytes());
                records.extend_from_slice(key);
                records.extend_from_slice(value);
                pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            }
            let name = format!("shape-{shape}-group-{}", group.0);
            write("records", &name, &records)?;
            write("snapshot", &name, &piece(pairs))?;
        }
    }
    Ok(())
}

/// The requests that mounts sent during those calls.
fn write_requests() -> std::io::Result<()> {
    let mut rng = Rng::new(7);
    // One region of each kind; see `play`.
    for shape in [0, 2, 4, 6] {
        let world = play(&calls(&mut rng, shape, CALLS));
        let mut input = Vec::new();
        for (request, payload) in world.asked() {
            let header = codec::encode(request);
            for bytes in [&header[..], payload] {
                let length = u16::try_from(bytes.len()).expect("small requests");
                input.extend_from_slice(&length.to_le_bytes());
            }
            input.extend_from_slice(&header);
            input.extend_from_slice(payload);
        }
        write("requests", &format!("shape-{shape}"), &input)?;
    }
    Ok(())
}

/// A piece with these pairs, two overlapping writes to one chunk, and a chunk that is empty.
fn piece(mut pairs: Vec<(Bytes, Bytes)>) -> Vec<u8> {
    let (one, other) = (Bytes::from_static(b"one"), Bytes::from_static(b"other"));
    pairs.truncate(16);
    let piece = SnapshotPiece {
        last: Some(log_id(2, 70)),
        number: 0,
        pairs,
        chunks: vec![(one.clone(), 4000, 200), (one, 4096, 50), (other, 0, 0)],
    };
    let header = codec::encode(&piece);
    let length = u16::try_from(header.len()).expect("few pairs");
    [&length.to_le_bytes()[..], &header, &[7; 250]].concat()
}

fn write_config() -> std::io::Result<()> {
    let node = "data = \"/var/lib/polyfs\"\nlisten = \"10.0.0.11:7791\"\nadvertise = \"n1.example:7791\"\n\
                waypoint = [\"w1:7790\", \"[::1]:7790\"]\nzone = \"rack 7\"\ncapacity = \"2TiB\"\njoin-only = true\n";
    let mount = "waypoint = \"w1:7790,w2:7790\"\nread-only = true\ndaemon = true\nwait = 30\nlog = \"warn,polyfs_node=debug\"\n";
    let up = "nodes = 3\nlisten = \"127.0.0.1:7790\"\nexpect = 3\n";
    for (name, text) in [("node", node), ("mount", mount), ("up", up)] {
        write("config", name, text.as_bytes())?;
    }
    Ok(())
}
