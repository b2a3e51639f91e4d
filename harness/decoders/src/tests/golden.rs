//! Pins the fields and bytes of every struct and enum variant in the schema.
//!
//! `stored.txt` has everything that can reach a disk, including message types inside records and log entries. `wire.txt`
//! has the rest. With `POLYFS_ADD_GOLDEN=1`, the test adds missing lines; it never changes or removes one.

use std::collections::BTreeSet;
use std::path::Path;
use std::string::String;
use std::vec::Vec;
use std::{env, format, fs};

use polyfs_schema::stored::Stored;
use polyfs_schema::*;

use super::sampler::{Sampler, folders, name_of};

const SCHEMA_DIR: &str = "../../core/schema";

/// Placeholders for openraft's types, whose bytes the node's tests pin.
struct Raft;

impl raft::RaftTypes for Raft {
    type LogId = u8;
    type Vote = u16;
    type SnapshotMeta = u32;
    type Announcement = u64;
    type ReplicaRecord = u128;
}

/// Samples a stored type and records its versions.
fn record<T: Stored>(sampler: &mut Sampler) {
    sampler.visit::<T>();
    for version in 1..=T::VERSION {
        let name = format!("version {version} of {}", name_of::<T>(true));
        sampler.samples.insert(name, String::new());
    }
}

impl versions::TypeVisitor for Sampler {
    fn visit_type<T: Stored>(&mut self) {
        record::<T>(self);
    }
}

fn stored_types(sampler: &mut Sampler) {
    versions::visit_first_versions(sampler);
    record::<command::LoggedCommand>(sampler);
    record::<command::RegionRecord>(sampler);
    record::<records::Chunk>(sampler);
    sampler.visit::<erasure::Stage>();
    record::<records::Inode>(sampler);
    record::<handover::ClientRecord>(sampler);
    record::<records::Fragment>(sampler);
    record::<records::LockRecord>(sampler);
    record::<extents::StampedPageMap>(sampler);
    record::<node::VoteRecord<u8>>(sampler);
    record::<node::MembershipRecord<u8>>(sampler);
    record::<node::HistoryRecord<u8>>(sampler);
    record::<node::SetAsideList<u8>>(sampler);
    sampler.visit::<(node::Share, extents::ExtentRef, waypoint::JoinRecord)>();
    sampler.visit::<records::Blocks>();
    sampler.visit::<(recovery::Inventory, recovery::Plan)>();
}

fn wire_types(sampler: &mut Sampler) {
    sampler.visit::<wire::Message<Raft>>();
    sampler.visit::<(command::GroupApplied, master_log::Reply)>();
    sampler.visit::<(security::TlsMode, security::SecurityReport)>();
    sampler.visit::<(vfs::Call, vfs::Reply)>();
    sampler.visit::<condition::Condition>();
    sampler.visit::<(early::Sequencing, early::EarlyReply)>();
    sampler.visit::<(finding::Finding, status::Health, place::NameHash)>();
}

fn lines(types: fn(&mut Sampler)) -> BTreeSet<String> {
    let mut sampler = Sampler::default();
    types(&mut sampler);
    let samples = sampler.samples.into_iter();
    samples.map(|(name, sample)| name + &sample).collect()
}

fn compare(file: &str, actual: &BTreeSet<String>) {
    let path = Path::new(SCHEMA_DIR).join("testdata").join(file);
    let golden = fs::read_to_string(&path).unwrap();
    let golden: BTreeSet<String> = golden.lines().map(String::from).collect();
    let lost: Vec<_> = golden.difference(actual).collect();
    let added: Vec<_> = actual.difference(&golden).collect();
    assert!(
        lost.is_empty(),
        "{file}: an existing format changed; see docs/reference/format.md\nwas: {lost:#?}\nnow: {added:#?}"
    );
    if env::var_os("POLYFS_ADD_GOLDEN").is_some() {
        let text: String = actual
            .iter()
            .flat_map(|line| [line.as_str(), "\n"])
            .collect();
        return fs::write(path, text).unwrap();
    }
    assert!(
        added.is_empty(),
        "{file}: gate these by a feature level, then run with POLYFS_ADD_GOLDEN=1: {added:#?}"
    );
}

#[test]
fn stored_formats_match_the_golden_bytes() {
    compare("stored.txt", &lines(stored_types));
}

#[test]
fn wire_formats_match_the_golden_bytes() {
    compare("wire.txt", &(&lines(wire_types) - &lines(stored_types)));
}

#[test]
fn every_serialised_type_has_golden_bytes() {
    let sampled = &lines(stored_types) | &lines(wire_types);
    let (mut count, mut missing) = (0, Vec::new());
    let list = |folder| fs::read_dir(Path::new(SCHEMA_DIR).join("src").join(folder)).unwrap();
    for file in folders().chain([""]).flat_map(list) {
        let path = file.unwrap().path();
        if path.is_dir() {
            continue;
        }
        let module = path.file_stem().unwrap().display();
        for item in fs::read_to_string(&path)
            .unwrap()
            .split("\n#[derive(")
            .skip(1)
        {
            let (derives, rest) = item.split_once(")]").unwrap();
            if !derives.contains("Deserialize") {
                continue;
            }
            let words = rest.split(|it: char| !it.is_alphanumeric());
            let name = words
                .skip_while(|it| !matches!(*it, "struct" | "enum"))
                .nth(1);
            let name = format!("{module}::{}", name.unwrap());
            let mut rests = sampled.iter().filter_map(|line| line.strip_prefix(&name));
            if !rests.any(|rest| rest.starts_with(['(', '<', ':'])) {
                missing.push(name);
            }
            count += 1;
        }
    }
    assert!(count > 150, "found only {count} types");
    assert!(
        missing.is_empty(),
        "add to `stored_types` or `wire_types`: {missing:?}"
    );
}
