//! FTP servers whose listings are incomplete.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
};

use polyfs_mirror::{Kind, Remote, Scope, TreePath, memory::Memory};

use crate::{
    Settings, Target,
    tests::{engine, listen, path},
};

const DONE: &str = "226 Transfer complete";
const ALL: &[&str] = &[".polyfs-mirror", "a", "b"];

/// For a listing command, the names to send (none to refuse it) and the last reply.
type Lister = fn(&str) -> (Option<&'static [&'static str]>, &'static str);

/// Serves a root with the empty files `a` and `b`, the link `link`, and the control directory.
fn serve(mut control: &TcpStream, lister: Lister) -> io::Result<()> {
    let data = TcpListener::bind("127.0.0.1:0")?;
    let [high, low] = data.local_addr()?.port().to_be_bytes();
    let (passive, mut dir) = (
        format!("227 Passive (127,0,0,1,{high},{low})"),
        String::new(),
    );
    write!(control, "220 Ready\r\n")?;
    for line in BufReader::new(control).lines() {
        let line = line?;
        let reply = match line.split_once(' ').unwrap_or((&line, "")) {
            ("USER", _) => "230 Logged in",
            ("TYPE" | "NOOP" | "OPTS", _) => "200 OK",
            ("PWD", _) => "257 \"/\"",
            ("CWD", name @ ("/" | "/.polyfs-mirror" | "/link")) => {
                dir = name.to_owned();
                "250 OK"
            }
            ("SIZE", "/a" | "/b") => "213 0",
            ("MLST", "/link") => "250-Begin\r\n type=OS.unix=slink:/etc; /link\r\n250 End",
            ("PASV", _) => &passive,
            (verb @ ("LIST" | "MLSD" | "RETR"), _) => {
                let (mut stream, _) = data.accept()?;
                let (names, reply) = if dir == "/" && verb != "RETR" {
                    lister(&line)
                } else {
                    (Some(&[][..]), DONE)
                };
                if let Some(names) = names {
                    write!(control, "150 Sending\r\n")?;
                    for name in names {
                        match (verb, name.starts_with('.')) {
                            ("MLSD", _) => write!(stream, "type=file; {name}\r\n")?,
                            (_, true) => {
                                write!(stream, "drwxr-xr-x 1 0 0 0 Jan 1 2020 {name}\r\n")?
                            }
                            (_, false) => {
                                write!(stream, "-rw-r--r-- 1 0 0 0 Jan 1 2020 {name}\r\n")?
                            }
                        }
                    }
                }
                reply
            }
            _ => "550 No such file",
        };
        control.write_all(format!("{reply}\r\n").as_bytes())?;
    }
    Ok(())
}

fn connect(lister: Lister) -> Arc<dyn Remote> {
    let port = listen(move |stream| serve(&stream, lister));
    let target = Target::parse(format!("ftp://127.0.0.1:{port}/").as_ref());
    target.unwrap().open(&Settings::default()).unwrap()
}

const TRUNCATING: Lister = |_| {
    (
        Some(&ALL[..2]),
        "226-Options: -a -l\r\n226 Output truncated to 2 matches",
    )
};

#[test]
fn an_incomplete_listing_is_an_error() {
    let listers: [Lister; 7] = [
        TRUNCATING,
        |_| (Some(&ALL[..2]), "226-Listing truncated\r\n226 Done"),
        |_| (Some(&ALL[..2]), "226 3 matches total"),
        |_| {
            (
                Some(&[]),
                "226 Transfer done (but failed to open directory).",
            )
        },
        |_| (Some(&ALL[..2]), "426 Connection closed"),
        // A plain LIST would succeed, without the dot files.
        |command| match command {
            "LIST -a" => (Some(&[]), "451 Local error"),
            _ => (Some(&ALL[1..]), DONE),
        },
        |command| (Some(if command == "MLSD" { ALL } else { &ALL[..2] }), DONE),
    ];
    for (index, lister) in listers.into_iter().enumerate() {
        let result = connect(lister).list(&TreePath::root());
        assert!(result.is_err(), "server {index}: {result:?}");
    }
}

#[test]
fn a_server_without_options_or_mlsd_lists_everything() {
    let listers: [Lister; 2] = [
        |command| match command {
            "LIST" => (Some(ALL), DONE),
            _ => (None, "500 Unknown"),
        },
        |command| (Some(if command == "LIST" { ALL } else { &[] }), DONE),
    ];
    for lister in listers {
        assert_eq!(
            connect(lister).list(&TreePath::root()).unwrap().len(),
            ALL.len()
        );
    }
}

#[test]
fn names_beyond_a_truncated_listing_are_found_and_links_are_not_followed() {
    let ftp = connect(TRUNCATING);
    let kinds =
        ["b", "link", "absent"].map(|name| ftp.stat(&path(name)).unwrap().map(|it| it.kind));
    assert_eq!(kinds, [Some(Kind::File), Some(Kind::Special), None]);
}

#[test]
fn a_restore_reports_that_dot_files_are_hidden() {
    let (ftp, restored) = (
        connect(|_| (Some(&ALL[1..]), DONE)),
        Arc::new(Memory::new()),
    );
    let report = engine(ftp, restored.clone())
        .round(Scope::Full, &())
        .unwrap();
    assert!(
        matches!(&report.skipped[..], [it] if it.reason.contains("hides")),
        "{report:?}"
    );
    assert_eq!(restored.files().len(), 2);
}
