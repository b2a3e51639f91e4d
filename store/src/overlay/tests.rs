//! Compares an overlay with an array of bytes.

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::weighted;
use proptest::collection::vec;

use super::*;
use crate::memory::MemoryDir;

#[test]
fn it_reads_like_a_file_and_leaves_the_base_unchanged() {
    let mode = OpenMode {
        create: true,
        direct: false,
    };
    let resizes = weighted(&[(3, false), (1, true)]);
    let changes = vec((resizes, 0..20_000_usize, 1..9001_usize), 0..60);
    check_property(40, changes, |changes| {
        let (base, mut model) = (MemoryDir::new(0), vec![255; 15_000]);
        base.open("f", mode).unwrap().write_at(0, &model).unwrap();
        let file = OverlayDir::new(&base).unwrap().open("f", mode).unwrap();
        for (round, (resizes, at, len)) in (1..).zip(changes) {
            if resizes {
                file.set_len(at as u64).unwrap();
                model.resize(at, 0);
            } else {
                file.write_at(at as u64, &vec![round; len]).unwrap();
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].fill(round);
            }
            let mut read = vec![77; model.len() - at / 3];
            file.read_at(at as u64 / 3, &mut read).unwrap();
            assert!(read == model[at / 3..]);
        }
        assert!(base.image("f") == vec![255; 15_000]);
    });
}
