//! Unreachable servers, a check of any real one, and what the tests of each protocol share.

use std::{
    io::{self, ErrorKind},
    net::{TcpListener, TcpStream},
    sync::Arc,
};

use polyfs_mirror::{
    Base, Engine, Kind, Options, Remote, Scope, TreePath, conformance, memory::Memory,
};

use crate::{Settings, Target};

#[test]
fn a_server_that_hangs_up_is_an_outage_and_not_an_empty_tree() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let settings = Settings {
        ssh_command: Some("false".into()),
        s3_access_key: Some("key".into()),
        s3_secret_key: Some("secret".into()),
        ..Settings::default()
    };
    for url in [
        format!("sftp://{address}/a"),
        format!("ftp://{address}/a"),
        format!("s3://bucket?endpoint=http://{address}"),
    ] {
        let remote = Target::parse(url.as_ref())
            .unwrap()
            .open(&settings)
            .unwrap();
        let error = remote.stat(&TreePath::new("f").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotConnected, "{url}: {error}");
    }
}

/// Serves each connection to a new loopback port on a thread of its own.
pub(crate) fn listen(serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || stream.set_nodelay(true).and_then(|()| serve(stream)));
        }
    });
    port
}

pub(crate) fn path(text: &str) -> TreePath {
    TreePath::new(text).unwrap()
}

pub(crate) fn engine_with(
    left: Arc<dyn Remote>,
    right: Arc<dyn Remote>,
    adjust: impl FnOnce(&mut Options),
) -> Engine {
    let mut options = Options::new("test");
    adjust(&mut options);
    Engine::new(left, right, Base::default(), Box::new(()), options).unwrap()
}

pub(crate) fn engine(left: Arc<dyn Remote>, right: Arc<dyn Remote>) -> Engine {
    engine_with(left, right, |_| {})
}

pub(crate) fn settle(engine: &mut Engine) {
    let [first, second] = [(); 2].map(|()| engine.round(Scope::Full, &()).unwrap());
    assert!(
        first.is_complete() && second.changes() == 0,
        "{first:?} {second:?}"
    );
}

#[test]
#[ignore = "needs the URL of an empty target on loopback in POLYFS_TEST_TARGET"]
fn a_real_server_conforms_and_restores() {
    let target = Target::parse(&std::env::var_os("POLYFS_TEST_TARGET").unwrap()).unwrap();
    let remote = target.open(&Settings::from_env()).unwrap();
    conformance::check(&*remote);
    let source = Arc::new(Memory::new());
    for name in [
        "d/e/f",
        "g",
        "h",
        " a+b&<c>",
        "{x}?#;",
        "~",
        "back\\slash",
        "日本",
    ] {
        source.put(name, name.as_bytes());
    }
    source.put("large", &b"0123456".repeat(2_500_000));
    let mut mirror = engine(source.clone(), remote.clone());
    settle(&mut mirror);
    for name in ["d", "g/below", "h"] {
        source.put(name, b"changed");
    }
    source.move_to("large", "moved");
    // SeaweedFS frees the name of the directory `d` in the background.
    for _ in 0..60 {
        if mirror.round(Scope::Full, &()).unwrap().is_complete() {
            break;
        }
        std::thread::sleep(std::time::Duration::from_secs(2));
    }
    settle(&mut mirror);
    if remote
        .accepts(&TreePath::new("back\\slash").unwrap(), Kind::File)
        .is_err()
    {
        source.delete("back\\slash");
    }
    let restored = Arc::new(Memory::new());
    settle(&mut engine(remote, restored.clone()));
    assert!(
        restored.files() == source.files(),
        "{:?}",
        restored.files().keys()
    );
}
