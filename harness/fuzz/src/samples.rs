//! Generates sample values of every variant by decoding random bytes until they succeed, and corrupts such samples.

use polyfs_decoders::Decoder;
use polyfs_memory_disk::Rng;
use polyfs_schema::codec::DecodeError;

/// The number of samples of a type, or one of each variant if that is more.
const SAMPLES: usize = 40;
const TRIES: usize = 4_000;
/// The attempts for a given variant. Some have many fields that must all be valid.
const TRIES_FOR_VARIANT: usize = 400_000;
const BYTES: usize = 512;

/// Mostly small numbers, which are valid lengths and variant indexes.
fn byte(rng: &mut Rng) -> u8 {
    let end = [3, 16, 256][rng.below_len(3)];
    // The prefixes of long integers are rare, because they make lengths that no input satisfies.
    match rng.below(40) {
        0 => [251, 252, 253, 254, 255][rng.below_len(5)],
        _ => u8::try_from(rng.below(end)).expect("below 256"),
    }
}

/// Only 0 and 1, which every flag, option and length accepts. Large records need this.
fn bit(rng: &mut Rng) -> u8 {
    u8::from(rng.below(2) == 0)
}

/// Random bytes that decode, to this variant if one is given.
fn sample(
    rng: &mut Rng,
    decoder: &Decoder,
    variant: Option<u8>,
    draw: fn(&mut Rng) -> u8,
) -> Option<Vec<u8>> {
    let mut bytes: Vec<u8> = (0..BYTES).map(|_| draw(rng)).collect();
    if let Some(variant) = variant {
        bytes[0] = variant;
    }
    match (decoder.again)(&bytes) {
        Ok(_) => Some(bytes),
        Err(DecodeError::Trailing(_, more)) => {
            bytes.truncate(bytes.len() - more);
            (decoder.again)(&bytes).is_ok().then_some(bytes)
        }
        Err(_) => None,
    }
}

/// One value of each variant.
///
/// # Panics
/// If no random bytes decode to some variant.
#[must_use]
pub fn of_each_variant(rng: &mut Rng, decoder: &Decoder) -> Vec<Vec<u8>> {
    let of_variant = |variant: usize| {
        let variant = u8::try_from(variant).expect("few variants");
        let found = [byte, bit].into_iter().find_map(|draw| {
            (0..TRIES_FOR_VARIANT).find_map(|_| sample(rng, decoder, Some(variant), draw))
        });
        found.unwrap_or_else(|| panic!("{}: no variant {variant}", decoder.name))
    };
    (0..(decoder.variants)()).map(of_variant).collect()
}

/// A set of samples that includes each variant.
///
/// # Panics
/// If no random bytes decode.
#[must_use]
pub fn of(rng: &mut Rng, decoder: &Decoder) -> Vec<Vec<u8>> {
    let mut samples = of_each_variant(rng, decoder);
    for draw in [byte, bit] {
        for _ in 0..TRIES {
            if samples.len() >= SAMPLES {
                break;
            }
            samples.extend(sample(rng, decoder, None, draw));
        }
    }
    assert!(
        !samples.is_empty(),
        "{}: no random bytes decode",
        decoder.name
    );
    samples
}

/// Inserts, removes and changes a few bytes.
pub fn damage(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..=rng.below(4) {
        let at = rng.below_len(bytes.len() + 1);
        match rng.below(4) {
            0 => bytes.insert(at, byte(rng)),
            1 if at < bytes.len() => drop(bytes.remove(at)),
            // A length of 2^64 - 1 and the like.
            2 if at < bytes.len() => drop(bytes.splice(at..=at, [253; 9])),
            _ if at < bytes.len() => bytes[at] ^= 1 << rng.below(8),
            _ => bytes.push(byte(rng)),
        }
    }
}
