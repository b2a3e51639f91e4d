//! The S3 layout, on an in-memory object store.

use std::sync::Arc;

use object_store::memory::InMemory;
use polyfs_mirror::{Base, Engine, Options, Scope, conformance, memory::Memory};

use super::*;

fn in_memory(prefix: &str) -> Arc<S3> {
    let store = Arc::new(InMemory::new());
    Arc::new(S3 {
        bucket: Bucket::new(store.clone(), store).unwrap(),
        prefix: prefix.into(),
    })
}

fn path(text: &str) -> TreePath {
    TreePath::new(text).unwrap()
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
        .head(&"p/.polyfs-mirror/dirs/af1349b9f5f9a1a6a0404dea36dcc949/empty".into())
        .unwrap()
        .unwrap();
    assert_eq!(metadata::summary(&marker.attributes), "16840:5:6");
}

#[test]
fn an_upload_resumes_from_its_stored_progress() {
    let part = read_up_to(&mut io::repeat(b'x'), PART_BYTES).unwrap();
    // The stored part is short, so the object's size shows whether it was sent again.
    for (hashed, expected) in [(&part[..], 5), (b"an older version", PART_BYTES + 1)] {
        let (s3, file) = (in_memory(""), path("f"));
        let (bucket, key, progress_key) = (
            &s3.bucket,
            s3.key(&file).unwrap(),
            s3.control_key("uploads", &file).unwrap(),
        );
        let id = bucket.call(bucket.store.create_multipart(&key)).unwrap();
        bucket
            .call(bucket.store.put_part(&key, &id, 0, "kept".into()))
            .unwrap();
        let progress = format!(
            r#"{{"format":1,"id":"{id}","metadata":"::","parts":{{"0":["{}",""]}}}}"#,
            blake3::hash(hashed)
        );
        bucket
            .call(bucket.store.put(&progress_key, progress.into()))
            .unwrap();
        s3.write(
            &file,
            &Upload::file(PART_BYTES + 1),
            &mut part.chain(&b"y"[..]),
        )
        .unwrap();
        assert_eq!(s3.stat(&file).unwrap().unwrap().size, expected);
        assert!(bucket.head(&progress_key).unwrap().is_none());
    }
}
