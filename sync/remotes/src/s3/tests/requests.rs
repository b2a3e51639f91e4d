//! Servers that differ in their conditions, checksums, addresses, limits and errors.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use md5::{Digest, Md5};
use polyfs_mirror::{Remote, Rename, conformance};

use super::{
    parts,
    server::{Response, Server, TIMING},
    write,
};
use crate::{
    s3::{Addressing, throttle::Timing},
    tests::path,
};

const IMPATIENT: Timing = Timing {
    patience: Duration::from_millis(50),
    ..TIMING
};

#[test]
fn if_match_is_spelled_as_the_server_wants_it() {
    for (wants_quotes, status, code) in [
        (true, 412, "PreconditionFailed"),
        (false, 412, "PreconditionFailed"),
        (false, 400, "InvalidArgument"),
    ] {
        let server = Server::start();
        server.set_hook(move |_, request| {
            let is_quoted = request.headers.get("if-match")?.starts_with('"');
            (is_quoted != wants_quotes).then(|| Response::error(status, code))
        });
        let s3 = server.remote();
        let first = write(&s3, "f", b"first", None).unwrap();
        let second = write(&s3, "f", b"second", Some(&first)).unwrap();
        server.take_log();
        write(&s3, "f", b"third", Some(&second)).unwrap();
        let puts = Vec::from_iter(
            server
                .take_log()
                .into_iter()
                .filter(|it| it.method == "PUT"),
        );
        assert!(matches!(&puts[..], [only] if only.headers.contains_key("if-match")));
        assert_eq!(server.content("p/f").unwrap(), b"third");
    }
}

#[test]
fn if_match_is_dropped_only_if_it_never_works() {
    for (refused_keys, stored) in [("p/", &b"second"[..]), ("p/f", b"first")] {
        let server = Server::start();
        server.set_hook(move |_, request| {
            (request.headers.contains_key("if-match") && request.key.starts_with(refused_keys))
                .then(|| Response::error(412, "PreconditionFailed"))
        });
        let s3 = server.remote();
        let first = write(&s3, "f", b"first", None).unwrap();
        let result = write(&s3, "f", b"second", Some(&first));
        assert_eq!(result.is_ok(), stored == b"second");
        assert_eq!(server.content("p/f").unwrap(), stored);
    }
}

#[test]
fn a_concurrent_write_survives_every_retry() {
    for (status, code) in [
        (412, "PreconditionFailed"),
        (503, "SlowDown"),
        (501, "NotImplemented"),
    ] {
        let server = Server::start();
        let s3 = server.remote();
        let first = write(&s3, "f", b"first", None).unwrap();
        server.set_hook(move |store, request| {
            assert!(request.method != "PUT" || store.objects["p/f"].body == b"first");
            (request.method == "PUT").then(|| {
                store.put("p/f", b"theirs");
                Response::error(status, code)
            })
        });
        let error = write(&s3, "f", b"ours", Some(&first)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{code}");
    }
}

#[test]
fn a_throttled_deletion_spares_a_newer_version() {
    let server = Server::start();
    let s3 = server.remote();
    write(&s3, "f", b"first", None).unwrap();
    server.set_hook(|store, request| {
        (request.method == "DELETE" && store.objects["p/f"].body == b"first").then(|| {
            store.put("p/f", b"theirs");
            Response::error(503, "SlowDown")
        })
    });
    s3.rename(&path("f"), &path("g"), Rename::NoReplace)
        .unwrap_err();
    assert_eq!(server.content("p/f").unwrap(), b"theirs");
}

#[test]
fn a_copy_that_fails_after_its_status_keeps_the_source() {
    for body in ["<Error><Code>InternalError</Code></Error>", " "] {
        let server = Server::start();
        let s3 = server.remote();
        write(&s3, "f", b"only", None).unwrap();
        server.set_hook(move |_, request| {
            (request.method == "PUT").then(|| Response::new(200, body))
        });
        s3.rename(&path("f"), &path("g"), Rename::NoReplace)
            .unwrap_err();
        assert_eq!(server.content("p/f").unwrap(), b"only");
    }
}

#[test]
fn a_server_without_conditions_conforms() {
    for status in [400, 501] {
        let server = Server::start();
        server.set_hook(move |_, request| {
            let is_conditional = request.headers.keys().any(|name| name.starts_with("if-"));
            is_conditional.then(|| Response::error(status, "NotImplemented"))
        });
        conformance::check(&*server.remote());
    }
}

#[test]
fn a_server_that_ignores_conditions_keeps_another_writers_object() {
    let server = Server::start();
    server.set_hook(|store, request| {
        let mut request = request.clone();
        request.headers.retain(|name, _| !name.starts_with("if-"));
        Some(store.serve(&request))
    });
    let s3 = server.remote();
    let first = write(&s3, "f", b"first", None).unwrap();
    server.store.lock().put("p/f", b"theirs");
    for replaces in [None, Some(&first)] {
        let error = write(&s3, "f", b"ours", replaces).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(server.content("p/f").unwrap(), b"theirs");
    }
}

#[test]
fn every_upload_has_the_checksum_that_object_lock_requires() {
    let server = Server::start();
    server.set_hook(|_, request| {
        let checksum = || BASE64_STANDARD.encode(Md5::digest(&request.body));
        let is_upload =
            request.method == "PUT" && !request.headers.contains_key("x-amz-copy-source");
        (is_upload && request.headers.get("content-md5") != Some(&checksum()))
            .then(|| Response::error(400, "InvalidRequest"))
    });
    conformance::check(&*server.remote());
    write(&server.remote(), "large", &parts(2), None).unwrap();
}

#[test]
fn throttling_of_any_request_only_delays_it() {
    for (status, code) in [(503, "SlowDown"), (429, "TooManyRequests"), (503, "")] {
        let (server, mut attempts) = (Server::start(), BTreeMap::new());
        server.set_hook(move |_, request| {
            let count = attempts
                .entry((request.method.clone(), request.key.clone()))
                .or_insert(0);
            *count += 1;
            (*count <= 8).then(|| Response::error(status, code))
        });
        conformance::check(&*server.remote());
    }
}

#[test]
fn the_default_retries_span_minutes_and_are_few() {
    let timing = Timing::default();
    assert!(timing.patience >= Duration::from_secs(120));
    assert!((0..50).map(|retry| timing.pause(retry)).sum::<Duration>() > timing.patience);
}

#[test]
fn retry_after_is_honoured() {
    let server = Server::start();
    server.set_hook(|store, _| {
        store
            .log
            .is_empty()
            .then(|| Response::error(429, "").header("retry-after", "1"))
    });
    write(&server.remote(), "f", b"", None).unwrap();
    let log = server.take_log();
    assert!(log[log.len() - 1].at - log[0].at >= Duration::from_secs(1));
}

#[test]
fn one_throttled_key_fails_alone_and_a_throttled_server_ends_the_round() {
    let server = Server::start();
    server.set_hook(|_, request| {
        (request.method == "PUT" && request.key.starts_with("p/hot"))
            .then(|| Response::error(503, "SlowDown"))
    });
    let s3 = server.connect("127.0.0.1", "p", None, IMPATIENT);
    let failures = ["hot1", "cold", "hot2", "hot3"]
        .map(|name| write(&s3, name, b"", None).err().map(|it| it.kind()));
    let busy = Some(ErrorKind::ResourceBusy);
    assert_eq!(failures, [busy, None, busy, Some(ErrorKind::TimedOut)]);
}

#[test]
fn stored_parts_outlast_a_failure_that_may_pass() {
    let content = parts(2);
    for (status, code) in [
        (503, "SlowDown"),
        (500, "InternalError"),
        (400, "ExpiredToken"),
    ] {
        let server = Server::start();
        server.set_hook(move |_, request| {
            (request.part() == Some(2)).then(|| Response::error(status, code))
        });
        let s3 = server.connect("127.0.0.1", "p", None, IMPATIENT);
        let error = write(&s3, "f", &content, None).unwrap_err();
        assert!(error.to_string().contains(code), "{error}");
        server.set_hook(|_, _| None);
        server.take_log();
        write(&server.remote(), "f", &content, None).unwrap();
        assert_eq!(
            Vec::from_iter(server.take_log().iter().filter_map(|it| it.part())),
            [2]
        );
        assert!(server.content("p/f").unwrap() == content);
    }
}

#[test]
fn writes_to_one_key_keep_their_distance() {
    let (server, write_interval) = (Server::start(), Duration::from_millis(200));
    let s3 = server.connect(
        "127.0.0.1",
        "p",
        None,
        Timing {
            write_interval,
            ..TIMING
        },
    );
    let large = write(&s3, "f", &parts(3), None).unwrap();
    write(&s3, "f", b"small", Some(&large)).unwrap();
    s3.rename(&path("f"), &path("g"), Rename::NoReplace)
        .unwrap();
    write(&s3, "f", b"again", None).unwrap();
    let (mut last, mut repeats) = (BTreeMap::new(), 0);
    for request in server.take_log() {
        let completes = request.method == "POST" && request.query.contains_key("uploadId");
        let changes = matches!(&*request.method, "PUT" | "DELETE") && request.query.is_empty();
        if (completes || changes)
            && let Some(previous) = last.insert(request.key.clone(), request.at)
        {
            assert!(request.at - previous >= write_interval, "{}", request.key);
            repeats += 1;
        }
    }
    assert!(repeats >= 4);
}

#[test]
fn a_download_continues_after_a_broken_connection() {
    for honours_range in [true, false] {
        let (server, mut is_first) = (Server::start(), true);
        let s3 = server.remote();
        let entry = write(&s3, "f", b"0123456789", None).unwrap();
        server.set_hook(move |store, request| {
            let mut request = request.clone();
            request
                .headers
                .retain(|name, _| honours_range || name != "range");
            let cut = std::mem::take(&mut is_first).then_some(4);
            Some(Response {
                cut,
                ..store.serve(&request)
            })
        });
        let content = io::read_to_string(s3.read(&path("f"), &entry, 1).unwrap());
        assert_eq!(content.unwrap(), "123456789");
    }
}

#[test]
fn a_bucket_is_found_under_its_own_host_name() {
    for (host, addressing, refusals) in [
        ("localhost", None, 1),
        ("localhost", Some(Addressing::Virtual), 0),
        ("bucket.localhost", None, 0),
    ] {
        let server = Server::start();
        server.set_hook(|_, request| {
            (!request.is_virtual).then(|| Response::error(403, "SecondLevelDomainForbidden"))
        });
        conformance::check(&*server.connect(host, "p", addressing, TIMING));
        let log = server.take_log();
        assert_eq!(log.iter().filter(|it| !it.is_virtual).count(), refusals);
        assert!(
            log.iter()
                .all(|it| it.is_listing() || it.key.starts_with("p/"))
        );
    }
}

#[test]
fn an_error_names_its_cause_also_after_a_head() {
    let long_ago = Some(("date", "Wed, 01 Jan 2020 00:00:00 GMT"));
    for (status, code, header, expected) in [
        (403, "RequestTimeTooSkewed", None, "clock skew"),
        (400, "InvalidRequest", long_ago, "s ahead of"),
        (
            301,
            "PermanentRedirect",
            Some(("x-amz-bucket-region", "eu-west-1")),
            "AWS_REGION=eu-west-1",
        ),
        (403, "InvalidAccessKeyId", None, "InvalidAccessKeyId"),
    ] {
        let server = Server::start();
        server.set_hook(move |_, _| {
            let (name, value) = header.unwrap_or(("server", "test"));
            Some(Response::error(status, code).header(name, value))
        });
        for host in ["127.0.0.1", "localhost"] {
            let error = server
                .connect(host, "p", None, TIMING)
                .stat(&path("f"))
                .unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}

#[test]
fn a_range_is_requested_with_its_end() {
    let server = Server::start();
    let s3 = server.remote();
    let entry = write(&s3, "f", b"0123456789", None).unwrap();
    server.take_log();
    assert_eq!(s3.read_range(&path("f"), &entry, 0..3).unwrap(), b"012");
    assert_eq!(s3.read_range(&path("f"), &entry, 4..10).unwrap(), b"456789");
    let log = server.take_log();
    let ranges = Vec::from_iter(log.iter().map(|it| &it.headers["range"]));
    assert_eq!(ranges, ["bytes=0-2", "bytes=4-9"]);
}

#[test]
fn a_delete_marker_shows_that_the_bucket_keeps_removed_files() {
    let server = Server::start();
    let s3 = server.remote();
    s3.remove_file(&path("f")).unwrap();
    assert!(!s3.keeps_removed_files());
    server.set_hook(|_, _| {
        let mut response = Response::new(204, "");
        let headers = &mut response.headers;
        headers.insert("x-amz-delete-marker".into(), "true".into());
        Some(response)
    });
    s3.remove_file(&path("f")).unwrap();
    assert!(s3.keeps_removed_files());
}
