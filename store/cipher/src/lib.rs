//! The cryptographic primitives of disk encryption (docs/design/security.md#encryption).
//!
//! Nothing here is generic, so the code of the ciphers is compiled once, at this crate's optimisation level.
#![warn(missing_docs)]

mod xts;

use std::fmt;

use aes::cipher::KeyInit as _;
use aes_kw::KwAes256;
use zeroize::Zeroizing;

pub use self::xts::SectorCipher;

/// The length of a [`Key`].
pub const KEY_BYTES: usize = 32;
/// The length of a wrapped key.
pub const WRAPPED_BYTES: usize = KEY_BYTES + 8;
/// AES encrypts this many bytes at a time.
pub const UNIT_BYTES: usize = 16;

/// A 256-bit key, which is erased when it is dropped.
#[derive(Clone)]
pub struct Key(Zeroizing<[u8; KEY_BYTES]>);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// A key of random bytes.
    #[must_use]
    pub fn new(random: [u8; KEY_BYTES]) -> Self {
        Self(Zeroizing::new(random))
    }

    /// Derives a key from random text. This is fast, so the text must not be a passphrase.
    #[must_use]
    pub fn from_text(text: &str) -> Self {
        Self::new(blake3::derive_key("PolyFS disk key 1", text.as_bytes()))
    }

    /// An independent key for one purpose.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        Self::new(blake3::keyed_hash(&self.0, purpose.as_bytes()).into())
    }

    /// A number that tells keys apart, and reveals nothing else about them.
    #[must_use]
    pub fn fingerprint(&self) -> u32 {
        let [a, b, c, d, ..] = *self.derive("fingerprint").0;
        u32::from_be_bytes([a, b, c, d])
    }

    /// Encrypts and authenticates another key (RFC 3394).
    #[must_use]
    pub fn wrap(&self, key: &Self) -> [u8; WRAPPED_BYTES] {
        let mut wrapped = [0; WRAPPED_BYTES];
        KwAes256::new((&*self.0).into())
            .wrap_key(&*key.0, &mut wrapped)
            .expect("the lengths are fixed");
        wrapped
    }

    /// The inverse of [`Self::wrap`]; `None` if another key has wrapped it.
    #[must_use]
    pub fn unwrap(&self, wrapped: &[u8; WRAPPED_BYTES]) -> Option<Self> {
        let mut key = Self::new([0; KEY_BYTES]);
        let wrapper = KwAes256::new((&*self.0).into());
        wrapper.unwrap_key(wrapped, &mut *key.0).ok()?;
        Some(key)
    }

    /// Encrypts or decrypts bytes at `offset` of a stream, with BLAKE3's keyed output. The key must encrypt only one
    /// stream, and each offset only once.
    pub fn apply_stream(&self, offset: u64, bytes: &mut [u8]) {
        let mut stream = blake3::Hasher::new_keyed(&self.0).finalize_xof();
        stream.set_position(offset);
        let mut mask = [0; 1024];
        for piece in bytes.chunks_mut(mask.len()) {
            stream.fill(&mut mask[..piece.len()]);
            piece.iter_mut().zip(&mask).for_each(|(it, by)| *it ^= by);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    fn key(hex: &str) -> Key {
        Key::new(bytes(hex).try_into().unwrap())
    }

    /// From NIST's CAVP file XTSGenAES256.rsp, with sequence numbers as tweaks: counts 1 and 101 of both directions.
    #[test]
    fn xts_matches_the_published_vectors() {
        for (keys, number, plain, encrypted) in [
            (
                "ef010ca1a3663e32534349bc0bae62232a1573348568fb9ef41768a7674f507a727f98755397d0e0aa32f830338cc7a926c773f09e57b357cd156afbca46e1a0",
                187,
                "ed98e01770a853b49db9e6aaf88f0a41b9b56e91a5a2b11d40529254f5523e75",
                "ca20c55e8dc149687d2541de39c3df6300bb5a163c10ced3666b1357db8bd39d",
            ),
            (
                "f6db5326ea996b16ca0d439b5a0106e3a34ed343db489faad06979009399b03b3cd9ef23332d46414216531d9885a5a30b1964523992f42748202b80a4190d45",
                245,
                "bf6a09f93f94d6bdc8c5f5e158916c3371a540e46644f79414d84dda1339397ce90ebb768deeb88ecd2be175a396bb85",
                "b11a252c5776c439ea7baeaae7830418e574b2248cc8b524b7fd0cc8e1ecffa9812f45ae313e3e1f44127b27fb08a613",
            ),
            (
                "6392c0aeba7f6a217af6ff9fb2e7564796481bd4f20ecd6c60f72ed140a5f2dacddc094b3957c64e9da9e094ef838b63f5bd800a3cd35c9193cff6373979447e",
                7,
                "af4a29ab37e9fc4d8ac179ce02392622d28bc4039d11de0ffaa832ec186b4562",
                "1ed5587b6116f6449d4be4cf6a614da0c21b018b157305e50aa38036ec90731f",
            ),
            (
                "80d30916dd6ae8c4d5ace125960bdaa24386b40ca1af84b270df26a6f0b5aa87d7ee30380d48f5291700317dea6a73ab7b81d395dc5437a7af53f977909e162a",
                131,
                "868291be4ddf6e3366225c90f4ea13791514c32c35e700d3fb1ee0238ddd747ba84ae505b343dc379d2b427af586dbbc",
                "d97a069f48d53d98a20ff37dff8e12c04adf05e0d947892c5265d3853e71b0933aacba7ba7863e98175045c7bf5b95f8",
            ),
        ] {
            let cipher = SectorCipher::new(&key(&keys[..64]), &key(&keys[64..]));
            let mut sector = bytes(plain);
            cipher.encrypt(number, &mut sector);
            assert_eq!(sector, bytes(encrypted));
            cipher.decrypt(number, &mut sector);
            assert_eq!(sector, bytes(plain));
        }
    }

    #[test]
    fn sectors_of_every_length_match_the_mode_with_single_blocks() {
        let keys = ["data", "tweak"].map(Key::from_text);
        let cipher = SectorCipher::new(&keys[0], &keys[1]);
        let [data, tweak] = keys.each_ref().map(|it| aes::Aes256::new((&*it.0).into()));
        let reference = xts_mode::Xts128::new(data, tweak);
        for units in 1..=256 {
            let (number, mut plain) = (u64::MAX / units as u64, vec![0; units * UNIT_BYTES]);
            keys[0].apply_stream(number / 2, &mut plain);
            let (mut sector, mut expected) = (plain.clone(), plain.clone());
            cipher.encrypt(number, &mut sector);
            reference.encrypt_sector(&mut expected, xts_mode::get_tweak_default(number.into()));
            assert_eq!(sector, expected);
            cipher.decrypt(number, &mut sector);
            assert_eq!(sector, plain);
        }
    }

    /// From section 4.6 of RFC 3394.
    #[test]
    fn key_wrapping_matches_the_published_vector() {
        let outer = key("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f");
        let inner = key("00112233445566778899aabbccddeeff000102030405060708090a0b0c0d0e0f");
        let wrapped = outer.wrap(&inner);
        let expected =
            "28c9f404c4b810f4cbccb35cfb87f8263f5786e2d80ed326cbc7f0e71a99f43bfb988b9b7a02dd21";
        assert_eq!(wrapped[..], bytes(expected));
        assert_eq!(*outer.unwrap(&wrapped).unwrap().0, *inner.0);
        assert!(inner.unwrap(&wrapped).is_none());
    }

    #[test]
    fn a_stream_can_be_decrypted_from_any_offset() {
        let (key, mut stream) = (Key::from_text("stream"), vec![7; 5000]);
        key.apply_stream(0, &mut stream);
        assert!(stream.windows(4).all(|it| it != [7; 4]));
        for offset in [1, 63, 1024, 4999] {
            let mut rest = stream[offset..].to_vec();
            key.apply_stream(offset as u64, &mut rest);
            assert_eq!(rest, vec![7; 5000 - offset]);
        }
    }
}
