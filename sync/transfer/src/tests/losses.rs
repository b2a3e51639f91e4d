//! Copies that continue after lost data and refused entries.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use super::*;
use crate::{Loss, Problems, Sink, Tolerant, directory};

const MIB: usize = 1 << 20;

/// Each read yields one piece that is full of the next byte, or is lost if that is 0.
struct Pieces(&'static [u8]);

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        buffer.fill(*self.0.split_off_first().unwrap());
        match buffer[0] {
            0 => Err(ErrorKind::InvalidData.into()),
            _ => Ok(buffer.len()),
        }
    }
}

fn losses(problems: &Problems) -> Vec<(EntryPath, Loss)> {
    let mut all = Vec::from_iter(problems.list().into_iter().map(|it| (it.path, it.loss)));
    all.sort_by_key(|it| it.0.clone());
    all
}

fn send_damaged(sink: &mut dyn Sink) {
    let problems = Problems::new(|_| {});
    let mut sink = Tolerant::new(sink, &problems, "tag");
    let files: [(&str, &'static [u8]); 3] = [("a", &[0, 0]), ("b", &[0, 1, 0, 2]), ("c", &[3])];
    for (name, pieces) in files {
        let layout = Layout::dense((pieces.len() * MIB) as u64).unwrap();
        sink.add(&entry(name, Kind::File(layout)).0, &mut Pieces(pieces))
            .unwrap();
    }
    sink.add(
        &entry("link", Kind::HardLink(path("b"))).0,
        &mut io::empty(),
    )
    .unwrap();
    sink.finish().unwrap();
    let expected = [
        ("a", Loss::Entry),
        ("b", Loss::Data(path("b.damaged-tag"))),
        ("link", Loss::Entry),
    ];
    assert_eq!(
        losses(&problems),
        expected.map(|(name, loss)| (path(name), loss))
    );
}

fn assert_salvaged(root: &Path) {
    assert!(["a", "b", "link"].iter().all(|it| !root.join(it).exists()));
    let rest = [0_u8, 1, 0, 2].map(|it| vec![it; MIB]).concat();
    assert!(fs::read(root.join("b.damaged-tag")).unwrap() == rest);
    assert!(fs::read(root.join("c")).unwrap() == vec![3; MIB]);
}

#[test]
fn a_damaged_file_loses_its_name_in_a_directory_and_in_an_archive() {
    let (scratch, mut archive) = (tempfile::tempdir().unwrap(), Vec::new());
    let (direct, unpacked) = (
        scratch.path().join("direct"),
        scratch.path().join("unpacked"),
    );
    send_damaged(&mut *directory::writer(&direct).unwrap());
    assert_salvaged(&direct);
    send_damaged(&mut *tar::writer(Box::new(&mut archive), |_| {}));
    assert!(decode(&archive).is_err(), "the archive looks complete");
    archive.extend([0_u8; 1024]);
    let mut sink = directory::writer(&unpacked).unwrap();
    copy(&mut decode(&archive).unwrap(), &mut *sink, &|_| {}).unwrap();
    assert_salvaged(&unpacked);
}

#[test]
fn a_directory_whose_entry_is_lost_keeps_other_users_out() {
    use std::os::unix::fs::PermissionsExt as _;

    let (scratch, problems) = (tempfile::tempdir().unwrap(), Problems::new(|_| {}));
    let mut sink = directory::writer(scratch.path()).unwrap();
    sink.tolerate(&problems);
    let mut listed = entry("listed", Kind::Directory);
    listed.0.metadata.mode = 0o751;
    problems.add_damage(&path(""), Loss::Names, "a gap".into());
    for (entry, data) in [listed, file("listed/lost/too/file", b"x")] {
        sink.add(&entry, &mut &data[..]).unwrap();
    }
    sink.finish().unwrap();
    let modes = ["listed", "listed/lost", "listed/lost/too"].map(|name| {
        let metadata = fs::metadata(scratch.path().join(name)).unwrap();
        metadata.permissions().mode() & 0o777
    });
    assert_eq!(modes, [0o751, 0o700, 0o700]);
}

#[test]
fn a_refusal_costs_only_what_it_touches_and_ends_the_checkpoints() {
    let (scratch, problems) = (tempfile::tempdir().unwrap(), Problems::new(|_| {}));
    let (mut foreign, mut huge, long) =
        (file("foreign", b"x"), file("huge", b"x"), "n".repeat(300));
    foreign
        .0
        .metadata
        .xattrs
        .insert(b"com.apple.provenance".into(), vec![1]);
    huge.0
        .metadata
        .xattrs
        .insert(b"user.huge".into(), vec![1; MIB]);
    let link = entry("link", Kind::HardLink(path(&long)));
    let mut sink = directory::resumable_writer(scratch.path(), 1).unwrap();
    sink.tolerate(&problems);
    for (position, (entry, data)) in
        (1..).zip([foreign, huge, file(&long, b"x"), link, file("last", b"x")])
    {
        sink.add(&entry, &mut &data[..]).unwrap();
        sink.checkpoint(position).unwrap();
    }
    assert_eq!((sink.position(), problems.warnings()), (1, 1));
    sink.finish().unwrap();
    let expected = [
        ("huge", Loss::Attributes),
        ("link", Loss::Entry),
        (&*long, Loss::Entry),
    ];
    assert_eq!(
        losses(&problems),
        expected.map(|(name, loss)| (path(name), loss))
    );
    for name in ["foreign", "huge", "last"] {
        let found = fs::metadata(scratch.path().join(name)).unwrap();
        assert_eq!(
            (found.len(), found.mode() & 0o777, found.mtime()),
            (1, 0o750, 2_000_000)
        );
    }
}

#[test]
fn a_copy_from_a_damaged_source_can_be_repeated() {
    let (scratch, problems) = (tempfile::tempdir().unwrap(), Problems::new(|_| {}));
    let open = || directory::resumable_writer(scratch.path(), 1).unwrap();
    let mut first = open();
    first
        .add(&entry("", Kind::Directory).0, &mut io::empty())
        .unwrap();
    send_damaged(&mut *first);
    let (mut second, (whole, data)) = (open(), file("b", &vec![1; 2 * MIB]));
    let mut sink = Tolerant::new(&mut *second, &problems, "tag");
    sink.add(&whole, &mut &data[..]).unwrap();
    sink.finish().unwrap();
    let mut names = Vec::from_iter(
        fs::read_dir(scratch.path())
            .unwrap()
            .map(|it| it.unwrap().file_name()),
    );
    names.sort();
    assert_eq!(names, ["b", "c"]);
}
