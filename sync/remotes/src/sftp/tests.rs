//! SFTP servers that differ from OpenSSH.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    net::TcpStream,
    sync::Arc,
};

use bytes::Buf;
use parking_lot::Mutex;
use polyfs_mirror::{Remote, Rename, Scope, Upload, memory::Memory};

use crate::{
    Settings, Target,
    tests::{engine, engine_with, listen, path},
};

const NO_SUCH_FILE: u32 = 2;
const DENIED: u32 = 3;
const FAILURE: u32 = 4;
const UNSUPPORTED: u32 = 8;
/// From version 4 of the protocol.
const ALREADY_EXISTS: u32 = 11;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Quirk {
    #[default]
    None,
    RefusesReopening(u32),
    TruncatesOnOpen,
    /// Writes go to the end of the file.
    IgnoresOffsets,
    RefusesFstat,
    RefusesExclusiveOpen,
    ListsExtendedAttributes,
    ListsNoAttributes,
    FailsInListing,
    /// Like OpenSSH in a directory without search permission.
    CannotExamine,
}

/// A server in memory. Its handles are binary, its statuses have no text, and its rename replaces.
#[derive(Default)]
struct Server {
    quirk: Quirk,
    /// A directory has no content.
    nodes: BTreeMap<String, Option<Vec<u8>>>,
    /// The path of each handle, and whether it has been listed.
    handles: Vec<(String, bool)>,
    written_bytes: usize,
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn take_string(input: &mut &[u8]) -> Vec<u8> {
    let length = input.get_u32();
    input.copy_to_bytes(length as usize).to_vec()
}

impl Server {
    fn attributes(&self, name: &str) -> Result<Vec<u8>, u32> {
        let node = self.nodes.get(name).ok_or(NO_SUCH_FILE)?;
        let (size, mode) = node.as_ref().map_or((0, 0o040_755), |it| {
            (it.len().try_into().unwrap(), 0o100_644)
        });
        Ok([13, 0, size, mode, 1, 1].map(u32::to_be_bytes).concat())
    }

    fn handle(&mut self, name: String) -> (u8, Vec<u8>) {
        self.handles.push((name, false));
        (
            102,
            string(&(!(self.handles.len() as u64 - 1)).to_be_bytes()),
        )
    }

    fn open(&mut self, name: String, flags: u32) -> Result<(u8, Vec<u8>), u32> {
        let (writes, creates, is_exclusive) = (flags & 2 != 0, flags & 8 != 0, flags & 32 != 0);
        match (self.quirk, self.nodes.contains_key(&name)) {
            (Quirk::RefusesExclusiveOpen, _) if is_exclusive => return Err(UNSUPPORTED),
            (_, true) if is_exclusive => return Err(ALREADY_EXISTS),
            (_, false) if !creates => return Err(NO_SUCH_FILE),
            (Quirk::RefusesReopening(status), _) if writes && !creates => return Err(status),
            _ => {}
        }
        if creates || writes && self.quirk == Quirk::TruncatesOnOpen {
            self.nodes.insert(name.clone(), Some(Vec::new()));
        }
        Ok(self.handle(name))
    }

    fn names(&self, dir: &str) -> Vec<u8> {
        let (mut count, mut entries) = (0_u32, Vec::new());
        for name in self
            .nodes
            .keys()
            .filter(|_| self.quirk != Quirk::CannotExamine)
        {
            let Some((_, child)) = name.rsplit_once('/').filter(|(parent, _)| *parent == dir)
            else {
                continue;
            };
            let mut attributes = self.attributes(name).unwrap();
            if self.quirk == Quirk::ListsExtendedAttributes {
                attributes[0] = 0x80;
                attributes.extend([vec![0, 0, 0, 1], string(b"name"), string(b"value")].concat());
            } else if self.quirk == Quirk::ListsNoAttributes {
                attributes = vec![0; 4];
            }
            count += 1;
            entries.extend([string(child.as_bytes()), string(b""), attributes].concat());
        }
        [&count.to_be_bytes(), &entries[..]].concat()
    }

    /// Returns the type and the body of the response, or else a status.
    fn respond(&mut self, kind: u8, mut input: &[u8]) -> Result<(u8, Vec<u8>), u32> {
        let (mut name, mut was_listed) = (take_string(&mut input), false);
        if matches!(kind, 4 | 5 | 6 | 8 | 12) {
            let index = usize::try_from(!name.as_slice().get_u64()).unwrap();
            let (path, is_listed) = self.handles.get_mut(index).ok_or(FAILURE)?;
            (name, was_listed) = (
                path.clone().into_bytes(),
                std::mem::replace(is_listed, true),
            );
        }
        let name = String::from_utf8(name).unwrap();
        match (kind, self.quirk) {
            (3, _) => return self.open(name, input.get_u32()),
            (4 | 9, _) => {}
            (5 | 6, _) => {
                let offset = usize::try_from(input.get_u64()).unwrap();
                let content = self
                    .nodes
                    .get_mut(&name)
                    .and_then(Option::as_mut)
                    .ok_or(FAILURE)?;
                if kind == 5 {
                    let rest = content
                        .get(offset..)
                        .filter(|rest| !rest.is_empty())
                        .ok_or(1_u32)?;
                    return Ok((
                        103,
                        string(&rest[..rest.len().min(input.get_u32() as usize)]),
                    ));
                }
                let data = take_string(&mut input);
                let offset = if self.quirk == Quirk::IgnoresOffsets {
                    content.len()
                } else {
                    offset
                };
                content.resize(content.len().max(offset + data.len()), 0);
                content[offset..][..data.len()].copy_from_slice(&data);
                self.written_bytes += data.len();
            }
            (7, Quirk::CannotExamine) if name.ends_with("/.") => return Err(DENIED),
            (8, Quirk::RefusesFstat) => return Err(UNSUPPORTED),
            (7 | 8 | 17, _) => return Ok((105, self.attributes(&name)?)),
            (11, _) => return Ok(self.handle(name)),
            (12, Quirk::FailsInListing) if was_listed => return Err(FAILURE),
            (12, _) if was_listed => return Err(1),
            (12, _) => return Ok((104, self.names(&name))),
            (13 | 15, _) => drop(self.nodes.remove(&name).ok_or(NO_SUCH_FILE)?),
            (14, _) => drop(self.nodes.insert(name, None)),
            (18, _) => {
                let node = self.nodes.remove(&name).ok_or(NO_SUCH_FILE)?;
                self.nodes
                    .insert(String::from_utf8(take_string(&mut input)).unwrap(), node);
            }
            _ => return Err(UNSUPPORTED),
        }
        Err(0)
    }
}

fn serve(server: &Mutex<Server>, mut stream: &TcpStream) -> io::Result<()> {
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut packet = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut packet)?;
        let (kind, body) = match packet[0] {
            1 => (2, Vec::new()),
            kind => server
                .lock()
                .respond(kind, &packet[5..])
                .unwrap_or_else(|status| (101, status.to_be_bytes().into())),
        };
        stream.write_all(&string(&[&[kind], &packet[1..5], &body].concat()))?;
    }
}

/// Skips the test without bash, which stands in for ssh.
fn has_bash() -> bool {
    let found = std::process::Command::new("bash")
        .args(["-c", ":"])
        .status();
    found
        .inspect_err(|_| polyfs_seeds::skip("it needs bash"))
        .is_ok()
}

fn connect(quirk: Quirk) -> (Arc<Mutex<Server>>, Arc<dyn Remote>) {
    let server = Arc::new(Mutex::new(Server {
        quirk,
        ..Server::default()
    }));
    let shared = server.clone();
    let port = listen(move |stream| serve(&shared, &stream));
    let settings = Settings {
        ssh_command: Some(format!(
            "bash -c 'exec 3<>/dev/tcp/127.0.0.1/{port}; cat <&3 & exec cat >&3'"
        )),
        ..Settings::default()
    };
    let target = Target::parse("sftp://127.0.0.1/copy".as_ref()).unwrap();
    (server, target.open(&settings).unwrap())
}

#[test]
fn a_large_file_reaches_every_server_and_returns() {
    if !has_bash() {
        return;
    }
    let content = b"0123456".repeat(30_000);
    for quirk in [
        Quirk::None,
        Quirk::RefusesReopening(UNSUPPORTED),
        Quirk::RefusesReopening(DENIED),
        Quirk::RefusesReopening(FAILURE),
        Quirk::TruncatesOnOpen,
        Quirk::IgnoresOffsets,
        Quirk::RefusesFstat,
        Quirk::RefusesExclusiveOpen,
        Quirk::ListsExtendedAttributes,
        Quirk::ListsNoAttributes,
    ] {
        let ((server, sftp), source) = (connect(quirk), Arc::new(Memory::new()));
        let mut mirror = engine_with(source.clone(), sftp.clone(), |it| it.segment_bytes = 80_000);
        for name in ["first", "second"] {
            server.lock().written_bytes = 0;
            source.put(name, &content);
            let report = mirror.round(Scope::Full, &()).unwrap();
            assert!(
                report.is_complete() && report.skipped.is_empty(),
                "{quirk:?}: {report:?}"
            );
        }
        assert_eq!(
            server.lock().written_bytes,
            content.len(),
            "{quirk:?}: a segment was sent twice"
        );
        let cannot = matches!(
            quirk,
            Quirk::RefusesReopening(_) | Quirk::TruncatesOnOpen | Quirk::IgnoresOffsets
        );
        assert_eq!(sftp.can_resume(), !cannot, "{quirk:?}");
        let restored = Arc::new(Memory::new());
        engine(sftp, restored.clone())
            .round(Scope::Full, &())
            .unwrap();
        assert!(restored.files() == source.files(), "{quirk:?}");
    }
}

#[test]
fn an_incomplete_listing_is_an_error() {
    if !has_bash() {
        return;
    }
    for quirk in [Quirk::FailsInListing, Quirk::CannotExamine] {
        let (server, sftp) = connect(quirk);
        server
            .lock()
            .nodes
            .extend([("/copy".into(), None), ("/copy/f".into(), Some(Vec::new()))]);
        let error = sftp.list(&path("")).unwrap_err();
        assert_ne!(error.kind(), ErrorKind::NotConnected, "{quirk:?}");
    }
}

#[test]
fn a_taken_name_survives_a_rename_and_an_unknown_status() {
    if !has_bash() {
        return;
    }
    let (server, sftp) = connect(Quirk::None);
    let (temporary, file) = (path(".polyfs-mirror"), path("f"));
    for (name, mut content) in [
        (&file, &b"older"[..]),
        (&file, b"yours"),
        (&temporary, b"other"),
    ] {
        sftp.write(name, &Upload::file(5), &mut content).unwrap();
    }
    let error = sftp
        .rename(&temporary, &file, Rename::NoReplace)
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert_eq!(
        server.lock().nodes["/copy/f"].as_deref(),
        Some(&b"yours"[..])
    );
}
