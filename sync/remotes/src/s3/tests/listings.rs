//! Listings that are cut short, keys that are not paths, and the cost of a poll.

use std::{sync::Arc, time::Duration};

use polyfs_mirror::{Engine, Remote, Scope, Side, TreeListing, TreePath, memory::Memory};

use super::server::{Response, Server};
use crate::tests::{engine_with, path, settle};

fn two_way(server: &Server) -> (Arc<Memory>, Engine) {
    let volume = Arc::new(Memory::new());
    let engine = engine_with(volume.clone(), server.remote(), |it| it.two_way = true);
    (volume, engine)
}

fn names(remote: &dyn Remote) -> std::io::Result<Vec<String>> {
    let entries = remote.list(&TreePath::root())?.into_iter();
    Ok(entries
        .map(|(name, _)| String::from_utf8(name).unwrap())
        .collect())
}

/// The hinted paths of a whole poll, in the smallest steps.
fn poll(engine: &mut Engine) -> Vec<String> {
    let mut paths = Vec::new();
    loop {
        let poll = engine.poll(Side::Right, Duration::ZERO).unwrap();
        paths.extend(poll.hints.iter().map(|hint| hint.path.to_string()));
        if poll.finished {
            paths.sort();
            return paths;
        }
    }
}

#[test]
fn a_listing_is_whole_or_an_error() {
    let expected = [" a ", "b+c", "d", "e&", "f"];
    // What the server does to each page, whether it ignores the position, and whether the listing can be completed.
    type Damage = fn(String) -> String;
    let no_token: Damage = |page| page.replace("NextContinuationToken", "Unknown");
    let variants: [(Damage, bool, bool); 8] = [
        (|page| page, false, true),
        (no_token, false, true),
        (|page| page.replace("IsTruncated", "Unknown"), false, true),
        (|page| page, true, false),
        (no_token, true, false),
        (|page| page.replace("</ListBucketResult>", ""), false, false),
        (
            |_| "<html><body>Please log in</body></html>".into(),
            false,
            false,
        ),
        (|_| String::new(), false, false),
    ];
    for (index, (damage, ignores_position, is_whole)) in variants.into_iter().enumerate() {
        let server = Server::start();
        server.store.lock().page_keys = 2;
        for name in [" a ", "b+c", "d/x", "e&", "f"] {
            server.store.lock().put(&format!("p/{name}"), b"");
        }
        server.set_hook(move |store, request| {
            let mut request = request.clone();
            request
                .query
                .retain(|name, _| !ignores_position || matches!(&**name, "prefix" | "delimiter"));
            Some(Response::new(200, damage(store.listing(&request))))
        });
        let listed = names(&*server.remote()).ok();
        assert_eq!(
            listed,
            is_whole.then(|| expected.map(String::from).into()),
            "variant {index}"
        );
    }
}

#[test]
fn a_key_that_xml_cannot_carry_is_listed_encoded() {
    let server = Server::start();
    server.set_hook(|_, request| {
        let body = match (&*request.query["prefix"], request.query.contains_key("encoding-type")) {
            ("p/", false) => "<Contents><Key>p/&#x0;</Key><Size>1</Size></Contents>",
            ("p/", true) => "<EncodingType>url</EncodingType><Contents><Key>p/%00+%2B</Key><Size>1</Size></Contents>",
            _ => "",
        };
        Some(Response::new(200, format!("<ListBucketResult>{body}</ListBucketResult>")))
    });
    assert_eq!(names(&*server.remote()).unwrap(), ["\0 +"]);
}

#[test]
fn foreign_keys_are_reported_and_kept_and_stop_nothing() {
    let foreign = [
        "d//b",
        "d//c",
        "./x",
        "/x",
        "../x",
        "d/..",
        "e/",
        "bell\u{7}",
        "back\\slash",
        "both",
    ];
    let server = Server::start();
    let (volume, mut engine) = two_way(&server);
    volume.put("d/ours", b"ours");
    for key in foreign.iter().chain(&["both/below", "d/theirs"]) {
        server.store.lock().put(&format!("p/{key}"), b"theirs");
    }
    let report = engine.round(Scope::Full, &()).unwrap();
    assert!(report.failed.is_empty(), "{report:?}");
    let skipped = Vec::from_iter(report.skipped.iter().map(ToString::to_string));
    assert_eq!(skipped.len(), foreign.len(), "{skipped:?}");
    for key in foreign.map(|key| polyfs_mirror::printable(key.as_bytes())) {
        assert!(
            skipped.iter().any(|line| line.contains(&key)),
            "{key}: {skipped:?}"
        );
    }
    assert_eq!(
        Vec::from_iter(volume.files().into_keys()),
        ["d/ours", "d/theirs"].map(path)
    );
    volume.delete("d");
    for _ in 0..2 {
        let report = engine.round(Scope::Full, &()).unwrap();
        assert!(report.failed.is_empty(), "{report:?}");
    }
    assert_eq!(server.content("p/d/ours"), None);
    for key in foreign.iter().chain(&["both/below"]) {
        assert_eq!(server.content(&format!("p/{key}")).unwrap(), b"theirs");
    }
}

#[test]
fn a_name_that_becomes_both_object_and_prefix_changes_nothing() {
    for (ours, theirs) in [("a", "p/a/b"), ("a/b", "p/a")] {
        let server = Server::start();
        let (volume, mut engine) = two_way(&server);
        volume.put(ours, b"ours");
        settle(&mut engine);
        server.store.lock().put(theirs, b"theirs");
        volume.put("other", b"");
        let (before, hints) = (
            volume.files(),
            engine.poll(Side::Right, Duration::MAX).unwrap().hints,
        );
        for scope in [Scope::Hinted(&hints), Scope::Full] {
            let failed = engine.round(scope, &()).unwrap().failed;
            assert!(
                matches!(&failed[..], [it] if it.reason.contains("p/a is both")),
                "{failed:?}"
            );
        }
        assert!(volume.files() == before && server.content("p/other").is_some());
        assert_eq!(server.content(&format!("p/{ours}")).unwrap(), b"ours");
        server.store.lock().objects.remove(theirs).unwrap();
        settle(&mut engine);
    }
}

#[test]
fn an_idle_poll_lists_once_and_a_change_is_still_found() {
    let server = Server::start();
    let (volume, mut engine) = two_way(&server);
    for number in 0..20 {
        volume.put(&format!("d{number}/f"), b"old");
    }
    volume.put("empty/nested/f", b"");
    volume.delete("empty/nested/f");
    settle(&mut engine);
    server.take_log();
    assert!(
        engine
            .poll(Side::Right, Duration::MAX)
            .unwrap()
            .hints
            .is_empty()
    );
    let log = server.take_log();
    let listings = log.iter().filter(|it| it.is_listing()).count();
    assert_eq!(listings, 1);
    // The identity file may be checked.
    assert!(
        log.iter()
            .all(|it| it.is_listing() || it.key == "p/.polyfs-mirror/id")
    );

    let mut store = server.store.lock();
    store.page_keys = 7;
    store.put("p/d1/f", b"new");
    store.put("p/d2/new/f", b"");
    store.put("p/d3/folder/", b"");
    store.objects.remove("p/d4/f");
    for number in 0..200 {
        store.put(
            &format!("p/.polyfs-mirror/trash-test/deleted-1.0/{number}"),
            b"",
        );
    }
    drop(store);
    assert_eq!(poll(&mut engine), ["d1/f", "d2/new", "d4/f"]);
    assert!(
        server
            .take_log()
            .iter()
            .filter(|it| it.is_listing())
            .count()
            <= 8
    );
}

#[test]
fn a_prefix_full_of_foreign_keys_is_not_listed_whole() {
    let server = Server::start();
    server.store.lock().page_keys = 5001;
    for number in 0..5002 {
        server.store.lock().put(&format!("p/theirs/{number}"), b"");
    }
    let s3 = server.remote();
    for _ in 0..2 {
        assert!(matches!(
            s3.list_tree(0, Duration::MAX).unwrap(),
            TreeListing::Unavailable
        ));
    }
    assert_eq!(server.take_log().len(), 1);
}
