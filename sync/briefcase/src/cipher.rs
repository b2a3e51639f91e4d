//! The briefcase's key files and encrypted packs, for a format that has its own manifests.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use zeroize::Zeroizing;

use crate::Passphrase;
use crate::keys::{self, Keys};

/// age encrypts blocks of this size, and adds a tag to each.
const BLOCK_BYTES: u64 = 64 << 10;
const TAG_BYTES: u64 = 16;

/// A key for BLAKE3. age does not authenticate the writer of a file.
pub type MacKey = Zeroizing<[u8; 32]>;

/// A random key that encrypts files with age.
pub struct Cipher(Keys);

impl Cipher {
    /// A file's header lies within this many bytes.
    pub const HEADER_BYTES_MAX: u64 = 4096;

    /// Draws a new key.
    #[must_use]
    pub fn generate() -> Self {
        Self(Keys::generate())
    }

    /// A key file that starts with `magic`. Opening it takes 2^`work_factor` KiB of memory, at most 1 GiB.
    pub fn key_file(
        &self,
        magic: &[u8],
        passphrase: &Passphrase,
        work_factor: u8,
    ) -> io::Result<Vec<u8>> {
        self.0.wrap_as(magic, passphrase, work_factor)
    }

    /// Whether a key file's checksum is right.
    #[must_use]
    pub fn is_intact(key_file: &[u8]) -> bool {
        keys::payload(key_file).is_some()
    }

    /// Opens an intact key file. Fails with `PermissionDenied` for a wrong passphrase, and otherwise with `Unsupported`.
    pub fn unlock(magic: &[u8], key_file: &[u8], passphrase: &Passphrase) -> io::Result<Self> {
        Keys::unlock(magic, key_file, passphrase).map(Self)
    }

    /// Derives a key for one purpose.
    #[must_use]
    pub fn mac_key(&self, context: &str) -> MacKey {
        self.0.derive(context)
    }

    /// Encrypts a whole file.
    pub fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        self.0.encrypt(plaintext)
    }

    /// Like [`Self::encrypt`], but appends to a buffer.
    pub fn encrypt_into(&self, plaintext: &[u8], file: &mut Vec<u8>) -> io::Result<()> {
        self.0.encrypt_into(plaintext, file)
    }

    /// Decrypts a whole file.
    pub fn decrypt(&self, ciphertext: &[u8]) -> io::Result<Vec<u8>> {
        self.0.decrypt(ciphertext)
    }

    /// The bytes of a file that [`Self::decrypt_ranges`] reads for a range, apart from the header. They may exceed the file.
    #[must_use]
    pub fn ciphertext_range(plaintext: &Range<u64>) -> Range<u64> {
        let block = |number: u64| number * (BLOCK_BYTES + TAG_BYTES);
        let end = block(plaintext.end.div_ceil(BLOCK_BYTES)) + Self::HEADER_BYTES_MAX;
        block(plaintext.start.saturating_sub(1) / BLOCK_BYTES)..end
    }

    /// Decrypts some ranges of a file.
    pub fn decrypt_ranges(
        &self,
        file: impl Read + Seek + Send + 'static,
        ranges: &[Range<u64>],
    ) -> io::Result<Vec<Vec<u8>>> {
        read_ranges(&mut self.0.reader(Box::new(file))?, ranges)
    }
}

fn read_ranges(reader: &mut keys::Plaintext, ranges: &[Range<u64>]) -> io::Result<Vec<Vec<u8>>> {
    let (mut all, mut position) = (Vec::with_capacity(ranges.len()), 0);
    for range in ranges {
        if range.start != position {
            // At a seek to the start of any later block, age would read the end of the file.
            let step = u64::from(range.start > 0 && range.start.is_multiple_of(BLOCK_BYTES));
            reader.seek(SeekFrom::Start(range.start - step))?;
            io::copy(&mut reader.by_ref().take(step), &mut io::sink())?;
        }
        let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes)?;
        all.push(bytes);
        position = range.end;
    }
    Ok(all)
}
