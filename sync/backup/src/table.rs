//! A hash table that moves to temporary files when it grows, so that memory does not limit a volume's size.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use polyfs_schema::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// The size from which an array is a file.
const MEMORY_BYTES_MAX: u64 = if cfg!(test) { 4 << 10 } else { 4 << 20 };
/// The start of a key, and the end of its item's header in the log; or zeros.
const SLOT_BYTES: u64 = 16;
const FIRST_SLOTS: u64 = 256;
/// A key, and the length of its value.
const HEADER_BYTES: usize = 36;

/// Uniformly distributed.
pub(crate) type Key = [u8; 32];

pub(crate) fn key_of<T: Serialize>(value: &T) -> Key {
    blake3::hash(&codec::encode(value)).into()
}

/// Bytes in memory, or in a file without a name.
enum Array {
    Memory(Vec<u8>),
    File(File),
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("an array in memory is small")
}

impl Array {
    fn zeros(length: u64) -> io::Result<Self> {
        if length <= MEMORY_BYTES_MAX {
            return Ok(Self::Memory(vec![0; index(length)]));
        }
        let file = tempfile::tempfile()?;
        file.set_len(length)?;
        Ok(Self::File(file))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Memory(bytes) => buffer.copy_from_slice(&bytes[index(offset)..][..buffer.len()]),
            Self::File(file) => file.read_exact_at(buffer, offset)?,
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        match self {
            Self::Memory(bytes) if end > MEMORY_BYTES_MAX => {
                let file = tempfile::tempfile()?;
                file.write_all_at(bytes, 0)?;
                file.write_all_at(data, offset)?;
                *self = Self::File(file);
            }
            Self::Memory(bytes) => {
                bytes.resize(bytes.len().max(index(end)), 0);
                bytes[index(offset)..index(end)].copy_from_slice(data);
            }
            Self::File(file) => file.write_all_at(data, offset)?,
        }
        Ok(())
    }
}

/// Open addressing over a log of items.
pub(crate) struct Table {
    slots: Array,
    /// A power of two.
    capacity: u64,
    occupied: u64,
    log: Array,
    log_bytes: u64,
    /// Encrypts the values, which hold paths, because the blocks of a temporary file stay on the disk.
    cipher: polyfs_cipher::Key,
}

/// The result of a search.
struct Position {
    slot: u64,
    /// The offset and length of the key's value, if it has one.
    value: Option<(u64, u32)>,
}

fn hash(key: &Key) -> u64 {
    u64::from_le_bytes(*key.first_chunk().expect("a key has 32 bytes"))
}

fn read_slot(slots: &Array, slot: u64) -> io::Result<[u64; 2]> {
    let mut words = [[0; 8]; 2];
    slots.read(slot * SLOT_BYTES, words.as_flattened_mut())?;
    Ok(words.map(u64::from_le_bytes))
}

fn write_slot(slots: &mut Array, slot: u64, words: [u64; 2]) -> io::Result<()> {
    slots.write(
        slot * SLOT_BYTES,
        words.map(u64::to_le_bytes).as_flattened(),
    )
}

impl Table {
    pub(crate) fn new() -> Self {
        Self {
            slots: Array::Memory(vec![0; index(FIRST_SLOTS * SLOT_BYTES)]),
            capacity: FIRST_SLOTS,
            occupied: 0,
            log: Array::Memory(Vec::new()),
            log_bytes: 0,
            cipher: polyfs_cipher::Key::new(rand::random()),
        }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>> {
        let decode =
            |bytes: Vec<u8>| codec::decode_large("index", &bytes).map_err(io::Error::other);
        let value = self.read(key).and_then(|it| it.map(decode).transpose());
        value.map_err(Error::TemporaryFile)
    }

    /// Adds or replaces a value.
    pub(crate) fn insert<T: Serialize>(&mut self, key: &Key, value: &T) -> Result<()> {
        let written = self.write(key, &codec::encode(value));
        written.map_err(Error::TemporaryFile)
    }

    fn find(&self, key: &Key) -> io::Result<Position> {
        let mut slot = hash(key) % self.capacity;
        loop {
            let [found, offset] = read_slot(&self.slots, slot)?;
            if offset == 0 {
                return Ok(Position { slot, value: None });
            }
            if found == hash(key) {
                let mut header = [0; HEADER_BYTES];
                self.log.read(offset - HEADER_BYTES as u64, &mut header)?;
                if let Some(length) = header.strip_prefix(key).and_then(<[u8]>::first_chunk) {
                    let value = Some((offset, u32::from_le_bytes(*length)));
                    return Ok(Position { slot, value });
                }
            }
            slot = (slot + 1) % self.capacity;
        }
    }

    fn read(&self, key: &Key) -> io::Result<Option<Vec<u8>>> {
        let Some((offset, length)) = self.find(key)?.value else {
            return Ok(None);
        };
        let mut value = vec![0; length as usize];
        self.log.read(offset, &mut value)?;
        self.cipher.apply_stream(offset, &mut value);
        Ok(Some(value))
    }

    fn write(&mut self, key: &Key, value: &[u8]) -> io::Result<()> {
        if self.occupied * 2 >= self.capacity {
            self.grow()?;
        }
        let position = self.find(key)?;
        let length = u32::try_from(value.len()).expect("the codec bounds a value");
        let mut item = [key, &length.to_le_bytes()[..], value].concat();
        let offset = self.log_bytes + HEADER_BYTES as u64;
        self.cipher.apply_stream(offset, &mut item[HEADER_BYTES..]);
        self.log.write(self.log_bytes, &item)?;
        self.log_bytes += item.len() as u64;
        self.occupied += u64::from(position.value.is_none());
        write_slot(&mut self.slots, position.slot, [hash(key), offset])
    }

    fn grow(&mut self) -> io::Result<()> {
        let capacity = self.capacity * 4;
        let mut slots = Array::zeros(capacity * SLOT_BYTES)?;
        for old in 0..self.capacity {
            let words @ [hash, offset] = read_slot(&self.slots, old)?;
            if offset != 0 {
                let mut slot = hash % capacity;
                while read_slot(&slots, slot)?[1] != 0 {
                    slot = (slot + 1) % capacity;
                }
                write_slot(&mut slots, slot, words)?;
            }
        }
        (self.slots, self.capacity) = (slots, capacity);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_holds_no_plain_value() {
        let mut table = Table::new();
        table.insert(&key_of(&1), &"payroll.ods").unwrap();
        let mut log = vec![0; index(table.log_bytes)];
        table.log.read(0, &mut log).unwrap();
        assert!(!log.windows(7).any(|it| it == b"payroll"));
    }

    #[test]
    fn values_survive_growth_and_the_move_to_files() {
        let mut table = Table::new();
        // Keys that share their hash must stay apart.
        let key = |number: u32| {
            let mut key = key_of(&(number / 2));
            key[31] = u8::from(number.is_multiple_of(2));
            key
        };
        for number in (0..3000).chain(0..10) {
            let earlier: Option<String> = table.get(&key(number)).unwrap();
            let value = earlier.unwrap_or_default() + &number.to_string();
            table.insert(&key(number), &value).unwrap();
        }
        assert!(matches!(table.slots, Array::File(_)) && matches!(table.log, Array::File(_)));
        for number in 0..3100 {
            let expected = number.to_string().repeat(if number < 10 { 2 } else { 1 });
            let found: Option<String> = table.get(&key(number)).unwrap();
            assert_eq!(found, (number < 3000).then_some(expected));
        }
    }
}
