//! Tests of the file cipher and the key slots. The power-cut tests of the log and the state also run encrypted.

use polyfs_seeds::check_property;
use proptest::prelude::*;

use super::key_slots::{self, KeyError, Slot};
use super::*;
use crate::aligned::BLOCK_BYTES;
use crate::disk::{Dir as _, Disk as _, OpenMode};
use crate::memory::{MemoryDir, MemoryDisk};

const BLOCK: u64 = BLOCK_BYTES as u64;
const CREATE: OpenMode = OpenMode {
    create: true,
    direct: false,
};

fn cipher() -> StoreCipher {
    StoreCipher::new(Key::new([9; 32]))
}

fn encrypted() -> MemoryDir {
    let dir = MemoryDir::new(1);
    dir.encrypt(cipher());
    dir
}

/// A directory that is encrypted for every third seed.
pub(crate) fn maybe_encrypted(seed: u64) -> MemoryDir {
    let dir = MemoryDir::new(seed);
    if seed % 3 == 2 {
        dir.encrypt(cipher());
    }
    dir
}

fn read(file: &MemoryDisk, offset: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    file.read_at(offset as u64, &mut bytes).unwrap();
    bytes
}

#[test]
fn any_range_reads_back_between_holes() {
    let writes = prop::collection::vec((0..8_usize, 1..3_usize, any::<u8>()), 0..6);
    let range = (0..10 * BLOCK_BYTES, 0..3 * BLOCK_BYTES);
    let name = prop::sample::select(vec!["data-0000", "log-0001", "state.redb"]);
    check_property(
        100,
        (name, writes, range),
        |(name, writes, (offset, len))| {
            let (file, mut model) = (
                encrypted().open(name, CREATE).unwrap(),
                vec![0; 13 * BLOCK_BYTES],
            );
            file.set_len(model.len() as u64).unwrap();
            for (block, count, byte) in writes {
                let part = &mut model[block * BLOCK_BYTES..][..count * BLOCK_BYTES];
                part.fill(byte);
                file.write_at(block as u64 * BLOCK, part).unwrap();
            }
            assert_eq!(read(&file, offset, len), &model[offset..offset + len]);
        },
    );
}

#[test]
fn a_file_keeps_its_key_when_it_gets_its_final_name() {
    for (new, name, len) in [
        ("log-0001.new", "log-0001", 2 * BLOCK_BYTES),
        ("state.new", "state.redb", 2 * BLOCK_BYTES),
        ("recovery-plan.new", "recovery-plan", 2 * BLOCK_BYTES + 5),
        ("recovery-plan.new", "recovery-plan", 2 * BLOCK_BYTES + 33),
    ] {
        let (dir, content) = (encrypted(), vec![7; len]);
        dir.open(new, CREATE)
            .unwrap()
            .write_at(0, &content)
            .unwrap();
        dir.rename(new, name).unwrap();
        let file = dir.open(name, CREATE).unwrap();
        for len in len - 20..=len {
            assert_eq!(read(&file, 0, len), content[..len], "{name}");
        }
        let stored = dir.image(name);
        assert!(stored[BLOCK_BYTES..].windows(16).all(|it| it != [7; 16]));
    }
}

#[test]
fn a_partial_block_is_refused_outside_the_header_of_the_database() {
    let dir = encrypted();
    let [data, database] = ["data-0000", "state.redb"].map(|it| dir.open(it, CREATE).unwrap());
    assert!(data.write_at(0, &[1; 320]).is_err());
    assert!(data.write_at(16, &[1; BLOCK_BYTES - 16]).is_err());
    assert!(database.write_at(BLOCK, &[1; 320]).is_err());
    database.write_at(9, &[1]).unwrap();
    assert_eq!(dir.image("state.redb")[9], 1);
}

/// The expected bytes come from OpenSSL's XTS and key wrapping, and the reference implementation of BLAKE3.
#[test]
fn the_stored_bytes_never_change() {
    let dir = encrypted();
    key_slots::store(&dir, &cipher(), &[Key::from_text("disk key")]).unwrap();
    let file = dir.open("data-0001", CREATE).unwrap();
    file.write_at(3 * BLOCK, &[7; BLOCK_BYTES]).unwrap();
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|it| format!("{it:02x}")));
    assert_eq!(
        hex(&dir.image("data-0001")[4 * BLOCK_BYTES - 16..]),
        "2f27d564fad6e42195c463ff876b73d9"
    );
    assert_eq!(
        hex(&dir.image("keyslot-1")[..41]),
        "01023c7920540a583582fb755c384023b582139cafac3c64b7411fb28c727a36ac5ddeb7a68b18c5e4"
    );
}

fn opens(dir: &MemoryDir, keys: &[Key]) -> Result<(), KeyError> {
    let found = key_slots::unlock(dir, keys)?;
    assert_eq!(found.key().fingerprint(), cipher().key().fingerprint());
    Ok(())
}

#[test]
fn a_wrong_key_is_told_apart_from_damage() {
    let ([right, wrong], dir) = (["a", "b"].map(|it| [Key::from_text(it)]), MemoryDir::new(1));
    key_slots::store(&dir, &cipher(), &right).unwrap();
    assert_eq!(opens(&dir, &[]), Err(KeyError::Missing));
    for damaged in ["keyslot-0", "keyslot-1"] {
        dir.flip(damaged, 9, 1);
        assert_eq!(opens(&dir, &wrong), Err(KeyError::Wrong));
        assert_eq!(opens(&dir, &right), Ok(()));
        assert_eq!(key_slots::store(&dir, &cipher(), &right), Ok(true));
    }
    assert_eq!(key_slots::store(&dir, &cipher(), &right), Ok(false));
    dir.flip("keyslot-0", 9, 1);
    dir.remove("keyslot-1").unwrap();
    assert_eq!(opens(&dir, &right), Err(KeyError::SlotsLost));
}

#[test]
fn a_change_of_keys_survives_power_cuts() {
    let keys = ["new", "old"].map(Key::from_text);
    let mut cuts = 0;
    for seed in 0..200 {
        let mut dir = MemoryDir::new(seed);
        key_slots::store(&dir, &cipher(), &keys[1..]).unwrap();
        for boot in 0..3 {
            dir.cut_power_after(1 + (seed >> (2 * boot)) % 11);
            cuts += u64::from(key_slots::store(&dir, &cipher(), &keys).is_err());
            dir = dir.restart(seed * 3 + boot);
            assert_eq!(opens(&dir, &keys), Ok(()), "seed {seed}");
        }
        dir.set_capacity(0);
        key_slots::store(&dir, &cipher(), &keys).unwrap();
        let dir = dir.restart(seed);
        assert_eq!(opens(&dir, &keys[..1]), Ok(()));
        assert_eq!(opens(&dir, &keys[1..]), Err(KeyError::Wrong));
    }
    assert!(cuts > 200, "only {cuts} changes were interrupted");
}

#[test]
fn any_bytes_are_a_slot_or_not() {
    check_property(
        100,
        prop::collection::vec(any::<u8>(), 0..60),
        |mut bytes| {
            let expected = match bytes[..] {
                [1, ref key @ ..] => key.try_into().map_or(Slot::Invalid, Slot::Wrapped),
                [2..=u8::MAX, ..] => Slot::Newer,
                _ => Slot::Invalid,
            };
            bytes.extend(crc_fast::crc32_iscsi(&bytes).to_le_bytes());
            assert_eq!(Slot::decode(&bytes), expected);
            bytes[0] ^= 1;
            assert_eq!(Slot::decode(&bytes), Slot::Invalid);
        },
    );
}
