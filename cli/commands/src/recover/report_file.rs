//! The file of a survivor's report. A report holds names, so one that is kept on a host with a disk key is encrypted.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;

use polyfs_runtime_tokio::{DiskKey, random_disk_key};

/// Begins an encrypted file. The file's own key follows, wrapped by the disk key.
const MAGIC: &[u8; 8] = b"PFSREPE1";
const WRAPPED_BYTES: usize = 40;
const HEADER_BYTES: u64 = (MAGIC.len() + WRAPPED_BYTES) as u64;

pub(crate) struct Writer<'a> {
    file: &'a mut File,
    key: Option<DiskKey>,
    offset: u64,
}

impl<'a> Writer<'a> {
    /// Encrypts with the first of `disk_keys`, if there is one.
    pub(crate) fn new(file: &'a mut File, disk_keys: &[DiskKey]) -> io::Result<Self> {
        let keys = disk_keys.first().map(|it| (it, random_disk_key()));
        if let Some((disk_key, key)) = &keys {
            file.write_all(&[&MAGIC[..], &disk_key.wrap(key)].concat())?;
        }
        let (key, offset) = (keys.map(|it| it.1), 0);
        Ok(Self { file, key, offset })
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut bytes = bytes.to_vec();
        if let Some(key) = &self.key {
            key.apply_stream(self.offset, &mut bytes);
        }
        self.offset += bytes.len() as u64;
        self.file.write_all(&bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

pub(crate) struct Reader {
    file: File,
    key: Option<DiskKey>,
    bytes: u64,
}

impl Reader {
    pub(crate) fn new(file: File, disk_keys: &[DiskKey]) -> io::Result<Self> {
        let (mut magic, mut wrapped) = ([0; MAGIC.len()], [0; WRAPPED_BYTES]);
        let (mut bytes, mut key) = (file.metadata()?.len(), None);
        if bytes >= HEADER_BYTES {
            file.read_exact_at(&mut magic, 0)?;
        }
        if magic == *MAGIC {
            file.read_exact_at(&mut wrapped, MAGIC.len() as u64)?;
            let found = disk_keys.iter().find_map(|it| it.unwrap(&wrapped));
            let missing = "it is encrypted; pass its host's key with --disk-key-file FILE";
            key = Some(found.ok_or_else(|| io::Error::other(missing))?);
            bytes -= HEADER_BYTES;
        }
        Ok(Self { file, key, bytes })
    }

    /// The length of the report.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let Some(key) = &self.key else {
            return self.file.read_exact_at(buffer, offset);
        };
        self.file.read_exact_at(buffer, HEADER_BYTES + offset)?;
        key.apply_stream(offset, buffer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_plain_only_without_a_key() {
        let (keys, name) = ([random_disk_key(), random_disk_key()], b"payroll.ods");
        for own in [&keys[..0], &keys[1..]] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            let mut writer = Writer::new(file.as_file_mut(), own).unwrap();
            (0..9).for_each(|_| writer.write_all(name).unwrap());
            let stored = std::fs::read(file.path()).unwrap();
            assert_eq!(stored.windows(11).any(|it| it == name), own.is_empty());

            let open = |keys| Reader::new(file.reopen().unwrap(), keys);
            assert_eq!(open(&keys[..1]).is_ok(), own.is_empty());
            let (reader, mut read) = (open(&keys).unwrap(), [0; 11]);
            reader.read(22, &mut read).unwrap();
            assert_eq!((reader.bytes(), &read), (99, name));
        }
    }
}
