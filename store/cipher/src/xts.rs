//! AES-256-XTS for whole units.

use aes::cipher::consts::{U1, U16};
use aes::cipher::inout::InOut;
use aes::cipher::{
    BlockCipherDecrypt as _, BlockCipherEncBackend, BlockCipherEncClosure, BlockCipherEncrypt,
    BlockSizeUser, KeyInit as _, ParBlocksSizeUser,
};
use aes::{Aes256, Block};
use xts_mode::{Xts128, get_tweak_default};

use crate::{Key, UNIT_BYTES};

type Unit = [u8; UNIT_BYTES];

/// AES-256-XTS (IEEE 1619).
pub struct SectorCipher {
    data: Aes256,
    tweak: Aes256,
}

impl SectorCipher {
    /// A cipher with two independent keys.
    #[must_use]
    pub fn new(data: &Key, tweak: &Key) -> Self {
        let [data, tweak] = [data, tweak].map(|key| Aes256::new((&*key.0).into()));
        Self { data, tweak }
    }

    /// Encrypts sector `number`, or its beginning. Bytes after the last whole unit stay as they are.
    pub fn encrypt(&self, number: u64, sector: &mut [u8]) {
        let units = sector.as_chunks_mut::<UNIT_BYTES>().0;
        if !units.is_empty() {
            self.run(number, units, |blocks| self.data.encrypt_blocks(blocks));
        }
    }

    /// The inverse of [`Self::encrypt`], except that a unit of zeros stays zero: it was never written.
    pub fn decrypt(&self, number: u64, sector: &mut [u8]) {
        let is_hole = |unit: &Unit| *unit == [0; UNIT_BYTES];
        let units = sector.as_chunks_mut::<UNIT_BYTES>().0;
        if units.iter().all(is_hole) {
            return;
        }
        let holes = Vec::from_iter((0..units.len()).filter(|at| is_hole(&units[*at])));
        self.run(number, units, |blocks| self.data.decrypt_blocks(blocks));
        for at in holes {
            units[at] = [0; UNIT_BYTES];
        }
    }

    /// XTS masks each unit before and after the cipher. `xts_mode` would call AES once per unit, but AES is up to four times
    /// as fast on many at once. So the mode runs with a cipher that returns zeros, which leaves just the masks.
    fn run(&self, number: u64, units: &mut [Unit], cipher: impl Fn(&mut [Block])) {
        let mut tweak = get_tweak_default(number.into());
        self.tweak.encrypt_block(&mut tweak);
        let mut masks = vec![[0; UNIT_BYTES]; units.len()];
        Xts128::new(Constant(Block::default()), Constant(tweak))
            .encrypt_sector(masks.as_flattened_mut(), Block::default());
        apply(&masks, units);
        cipher(Block::cast_slice_from_core_mut(units));
        apply(&masks, units);
    }
}

fn apply(masks: &[Unit], units: &mut [Unit]) {
    for (byte, mask) in units
        .as_flattened_mut()
        .iter_mut()
        .zip(masks.as_flattened())
    {
        *byte ^= mask;
    }
}

/// Stands in for a cipher, and always returns this block.
struct Constant(Block);

impl BlockSizeUser for Constant {
    type BlockSize = U16;
}

impl ParBlocksSizeUser for Constant {
    type ParBlocksSize = U1;
}

impl BlockCipherEncBackend for Constant {
    fn encrypt_block(&self, mut block: InOut<'_, '_, Block>) {
        *block.get_out() = self.0;
    }
}

impl BlockCipherEncrypt for Constant {
    fn encrypt_with_backend(&self, call: impl BlockCipherEncClosure<BlockSize = U16>) {
        call.call(self);
    }
}
