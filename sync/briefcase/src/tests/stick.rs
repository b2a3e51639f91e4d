//! A simulated stick that fills up, fails, tears writes and loses unsynced directory changes.

use std::collections::BTreeMap;
use std::io::{self, Cursor, ErrorKind};
use std::sync::{Arc, LazyLock};

use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{Files, contents};
use crate::keys::Keys;
use crate::medium::{Area, Medium, Source, Space};
use crate::{Briefcase, Filesystem};

pub(super) const PASSPHRASE: &str = "caf\u{e9} au lait";
const BLOCK_BYTES: u64 = 4096;

static KEYS: LazyLock<Arc<Keys>> = LazyLock::new(|| Arc::new(Keys::generate()));
static KEY_FILE: LazyLock<Vec<u8>> = LazyLock::new(|| KEYS.wrap(&PASSPHRASE.into(), 1).unwrap());

type Name = (Area, String);

#[derive(Clone, Default)]
pub(super) struct Image {
    pub(super) files: BTreeMap<Name, Arc<[u8]>>,
    /// Changes since their directory was synced, with the file's earlier content.
    unsynced: Vec<(Name, Option<Arc<[u8]>>)>,
    /// The file that is being written.
    in_flight: Option<Name>,
    capacity_bytes: u64,
}

impl Image {
    pub(super) fn used_bytes(&self) -> u64 {
        self.files
            .values()
            .map(|file| (file.len() as u64).next_multiple_of(BLOCK_BYTES))
            .sum()
    }

    /// One of the states that pulling the stick now could leave.
    pub(super) fn pull(mut self, rng: &mut StdRng) -> Stick {
        if let Some(file) = self
            .in_flight
            .take()
            .and_then(|name| self.files.get_mut(&name))
        {
            let mut torn = file[..file.len() * rng.random_range(0..=8) / 8].to_vec();
            if rng.random() {
                torn.resize(file.len(), 0xff);
            }
            *file = torn.into();
        }
        while let Some((name, old)) = self.unsynced.pop() {
            if rng.random() {
                self.files.remove(&name);
                self.files.extend(old.map(|old| (name, old)));
            }
        }
        Stick::from(self)
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) image: Image,
    /// The image during each write.
    pub(super) history: Vec<Image>,
    /// The writes until it fails. The last one takes effect but returns an error.
    pub(super) writes_left: Option<u32>,
    pub(super) written_bytes: usize,
}

#[derive(Clone)]
pub(super) struct Stick(Arc<Mutex<State>>);

impl From<Image> for Stick {
    fn from(image: Image) -> Self {
        Self(Arc::new(Mutex::new(State {
            image,
            ..State::default()
        })))
    }
}

impl Stick {
    pub(super) fn new(capacity_mib: u64) -> Self {
        let stick = Self::from(Image {
            capacity_bytes: capacity_mib << 20,
            ..Image::default()
        });
        Briefcase::format(stick.medium(), KEYS.clone(), KEY_FILE.clone()).unwrap();
        stick.state().history.clear();
        stick
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn image(&self) -> Image {
        self.state().image.clone()
    }

    pub(super) fn medium(&self) -> Arc<dyn Medium> {
        Arc::new(self.clone())
    }

    pub(super) fn open(&self) -> io::Result<Briefcase> {
        Briefcase::with_keys(self.medium(), KEYS.clone())
    }

    pub(super) fn mount(&self) -> Filesystem {
        Filesystem::new(self.open().unwrap())
    }

    /// Verifies and reads a copy.
    pub(super) fn files(&self) -> Files {
        let briefcase = Self::from(self.image()).open().unwrap();
        briefcase.verify(u64::MAX, &drop).unwrap();
        contents(briefcase).unwrap()
    }

    fn write(&self, change: impl FnOnce(&mut Image)) -> io::Result<()> {
        let state = &mut *self.state();
        if state.writes_left != Some(0) {
            change(&mut state.image);
            state.history.push(state.image.clone());
            state.writes_left = state.writes_left.map(|left| left - 1);
        }
        if state.writes_left == Some(0) {
            return Err(io::Error::other("the stick was pulled"));
        }
        state.image.in_flight = None;
        Ok(())
    }
}

impl Medium for Stick {
    fn is_writable(&self) -> bool {
        true
    }

    fn list(&self, area: Area) -> io::Result<Vec<String>> {
        Ok(self
            .image()
            .files
            .into_keys()
            .filter(|name| name.0 == area)
            .map(|name| name.1)
            .collect())
    }

    fn open(&self, area: Area, name: &str) -> io::Result<Box<dyn Source>> {
        let file = self
            .state()
            .image
            .files
            .get(&(area, name.to_owned()))
            .cloned();
        Ok(Box::new(Cursor::new(file.ok_or(ErrorKind::NotFound)?)))
    }

    fn create(&self, area: Area, name: &str, bytes: &[u8]) -> io::Result<()> {
        let name = (area, name.to_owned());
        let length = bytes
            .len()
            .min(self.space()?.free_bytes.try_into().unwrap());
        self.write(|image| {
            assert!(
                image
                    .files
                    .insert(name.clone(), bytes[..length].into())
                    .is_none(),
                "{name:?} was overwritten"
            );
            image.unsynced.push((name.clone(), None));
            image.in_flight = Some(name);
        })?;
        self.state().written_bytes += length;
        if length < bytes.len() {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn remove(&self, area: Area, name: &str) -> io::Result<()> {
        let name = (area, name.to_owned());
        self.write(|image| {
            image
                .unsynced
                .push((name.clone(), image.files.remove(&name)))
        })
    }

    fn sync(&self, area: Area) -> io::Result<()> {
        self.write(|image| image.unsynced.retain(|(name, _)| name.0 != area))
    }

    fn space(&self) -> io::Result<Space> {
        let image = &self.state().image;
        Ok(Space {
            total_bytes: image.capacity_bytes,
            free_bytes: image.capacity_bytes.saturating_sub(image.used_bytes()),
            block_bytes: BLOCK_BYTES,
        })
    }
}
