//! The files of an in-memory disk as its node reads them, for tests that search or edit their bytes.

use polyfs_memory_disk::MemoryDir;
use polyfs_store::disk::Dir as _;
use polyfs_store::encryption::FileCipher;

use super::WORLD;

pub(crate) trait PlainImages {
    /// As [`MemoryDir::image`], but decrypted.
    fn plain_image(&self, name: &str) -> Vec<u8>;
    /// As [`MemoryDir::put_image`], but encrypts the bytes if the disk is encrypted.
    fn put_plain_image(&self, name: &str, bytes: &[u8]);
}

fn cipher(dir: &MemoryDir, name: &str) -> FileCipher {
    let store = WORLD.with_borrow(|world| world.as_ref()?.disk_cipher());
    FileCipher::new(store.as_ref().filter(|_| dir.is_encrypted()), name)
}

impl PlainImages for MemoryDir {
    fn plain_image(&self, name: &str) -> Vec<u8> {
        let stored = self.image(name);
        let mut plain = vec![0; stored.len()];
        let read = cipher(self, name).read(0, &mut plain, &|offset, buffer| {
            buffer.copy_from_slice(
                &stored[usize::try_from(offset).expect("it is small")..][..buffer.len()],
            );
            Ok(())
        });
        read.expect("it is in memory");
        plain
    }

    fn put_plain_image(&self, name: &str, bytes: &[u8]) {
        let written = cipher(self, name).write(0, bytes, &|stored| {
            self.put_image(name, stored.to_vec());
            Ok(())
        });
        written.expect("it has whole blocks");
    }
}
