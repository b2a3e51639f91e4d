//! What a power cut would find, without one: so that a single run shows the ends of many.
//!
//! Owns moments (a disk in the middle of a write or sync), images (what a cut there leaves) and how an image is told from
//! another. What a cut does to unsynced changes is `power`'s business.

use crc_fast::crc32_iscsi;

use crate::media::Media;
use crate::pages::Pages;
use crate::power::LossMode;

/// A disk in the middle of a write or a sync.
#[derive(Clone, Debug)]
pub struct Moment(Box<Media>);

/// What a power cut leaves of what was not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivors {
    /// Nothing.
    Nothing,
    /// Everything, in every file.
    Everything,
    /// Of each file what the seed has it: nothing, everything, or each change whole, torn or not at all.
    Some,
}

/// A disk that lost its power: what the next boot finds.
#[derive(Clone, Debug)]
pub struct Image(Box<Media>);

impl Moment {
    /// Cuts the power here.
    #[must_use]
    pub fn cut(&self, survivors: Survivors) -> Image {
        let mut media = self.0.clone();
        media.lose_power(|chance| match survivors {
            Survivors::Nothing => LossMode::AllLost,
            Survivors::Everything => LossMode::AllKept,
            Survivors::Some => LossMode::draw(chance),
        });
        Image(media)
    }
}

impl Image {
    /// Tells images apart that came from disks into which `base` was inserted: two with the same fingerprint hold the same
    /// names and bytes, but for a chance that does not matter. What is as it was in `base` costs next to nothing.
    #[must_use]
    pub fn fingerprint(&self, base: &Self) -> u64 {
        let mut print = Fingerprint(0);
        for (name, id) in &self.0.names {
            print.bytes(name.as_bytes());
            let before = base.0.files.get(id).map(|file| &file.durable);
            print.file(&self.0.files[id].durable, before);
        }
        print.0
    }
}

/// A hash under way.
struct Fingerprint(u64);

impl Fingerprint {
    fn word(&mut self, word: u64) {
        let mixed = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        self.word(u64::from(crc32_iscsi(bytes)));
    }

    fn file(&mut self, file: &Pages, before: Option<&Pages>) {
        self.word(file.len());
        for (number, page) in file.contents() {
            self.word(number);
            if !before.is_some_and(|before| before.shares(number, page)) {
                self.bytes(page);
            }
        }
    }
}

impl Media {
    /// What a power cut would find now.
    pub fn moment(&mut self) -> Moment {
        let moments = self.moments.take();
        let moment = Moment(Box::new(self.clone()));
        self.moments = moments;
        moment
    }

    /// Remembers what is on the disk now, if that is wanted.
    pub(crate) fn remember_moment(&mut self) {
        if self.moments.is_some() {
            let moment = self.moment();
            self.moments.get_or_insert_default().push(moment);
        }
    }

    /// Takes over what an image holds.
    pub fn insert(&mut self, image: &Image) {
        assert!(!self.in_use, "a disk is exchanged while its machine is off");
        *self = Self {
            machine: self.machine,
            boot: self.boot,
            faults: self.faults.clone(),
            stats: self.stats,
            chance: self.chance.clone(),
            moments: None,
            ..(*image.0).clone()
        };
    }
}
