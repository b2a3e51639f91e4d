//! The S3 layout and uploads, on a server in memory.

mod listings;
mod requests;
mod server;

use std::sync::Arc;

use polyfs_mirror::{Base, Engine, Options, Scope, conformance, memory::Memory};

use self::server::{Server, TIMING, tag};
use super::*;
use crate::tests::path;

fn in_memory(prefix: &str) -> Arc<S3> {
    Server::start().connect("127.0.0.1", prefix, None, TIMING)
}

fn write(s3: &S3, name: &str, mut content: &[u8], replaces: Option<&Entry>) -> io::Result<Entry> {
    let upload = Upload {
        replaces: replaces.map(|entry| entry.version),
        ..Upload::file(content.len() as u64)
    };
    s3.write(&path(name), &upload, &mut content)
}

/// Content that ends one byte into its last part.
fn parts(count: usize) -> Vec<u8> {
    let full =
        (1..count).map(|it| vec![u8::try_from(it).unwrap(); usize::try_from(PART_BYTES).unwrap()]);
    Vec::from_iter(full.chain([vec![0]])).concat()
}

#[test]
fn conforms_with_and_without_a_prefix() {
    conformance::check(&*in_memory(""));
    conformance::check(&*in_memory("a/b"));
}

#[test]
fn names_that_a_server_would_change_are_refused() {
    for name in ["a\\b", "..\\a", "a\nb"] {
        let error = in_memory("p").accepts(&path(name), Kind::File).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidFilename, "{name:?}");
    }
}

#[test]
fn a_restore_has_links_owners_and_empty_directories() {
    let (source, s3, restored) = (
        Arc::new(Memory::new()),
        in_memory("p"),
        Arc::new(Memory::new()),
    );
    let attributes = Attributes {
        mode: Some(0o710),
        owner: Some((5, 6)),
    };
    source.put("d/f", b"content");
    source.put_link("link", b"d/f");
    source.set_attributes(&path("d/f"), attributes).unwrap();
    source.create_dir(&path("empty"), attributes).unwrap();
    let trees: [Arc<dyn Remote>; 3] = [source.clone(), s3.clone(), restored.clone()];
    for pair in trees.windows(2) {
        let mut engine = Engine::new(
            pair[0].clone(),
            pair[1].clone(),
            Base::default(),
            Box::new(()),
            Options::new("test"),
        )
        .unwrap();
        assert_eq!(
            [(); 2].map(|()| engine.round(Scope::Full, &()).unwrap().changes()),
            [4, 0]
        );
    }
    assert_eq!(restored.files(), source.files());
    let entry = |name| restored.stat(&path(name)).unwrap().unwrap();
    assert_eq!(
        (
            entry("link").kind,
            entry("d/f").attributes,
            entry("empty").attributes
        ),
        (Kind::Symlink, attributes, attributes)
    );
    let marker = s3
        .bucket
        .head("p/.polyfs-mirror/dirs/af1349b9f5f9a1a6a0404dea36dcc949/empty")
        .unwrap()
        .unwrap();
    assert_eq!(marker.metadata.summary(), "16840:5:6");
}

#[test]
fn an_upload_resumes_from_its_stored_progress() {
    let content = parts(2);
    // The stored part is short, so the object's size shows whether it was sent again.
    for (hashed, expected) in [
        (&content[..content.len() - 1], 5),
        (b"an older version", PART_BYTES + 1),
    ] {
        let (server, file) = (Server::start(), path("f"));
        let (s3, mut store) = (server.remote(), server.store.lock());
        let progress_key = format!(
            "p/.polyfs-mirror/uploads/{}",
            &blake3::hash(b"f").to_hex()[..32]
        );
        let progress = format!(
            r#"{{"format":1,"id":"old","metadata":"::","parts":{{"0":["{}","{}"]}}}}"#,
            blake3::hash(hashed),
            tag(b"kept")
        );
        store
            .uploads
            .entry("old".into())
            .or_default()
            .1
            .insert(1, b"kept".into());
        store.put(&progress_key, progress.as_bytes());
        drop(store);
        write(&s3, "f", &content, None).unwrap();
        assert_eq!(s3.stat(&file).unwrap().unwrap().size, expected);
        assert_eq!(server.content(&progress_key), None);
    }
}
