//! The inventories of a recovery, with their extracts and shards in temporary files.

use alloc::vec::Vec;
use core::hash::Hasher as _;

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_region::offline::ShardList;
use polyfs_region::spill::{Scratch, SpillMap};
use polyfs_schema::codec::encode;
use polyfs_schema::kv::{KvError, KvRead, Pair};
use polyfs_schema::recovery::{Extract, HeldShards, Inventory};
use polyfs_schema::request::ChunkName;
use siphasher::sip::SipHasher13;

/// Receives consecutive parts of an encoding.
pub type ByteSink<'a> = dyn FnMut(&[u8]) -> Result<(), KvError> + 'a;

/// The start of the keys of one extract.
fn prefix(survivor: usize, replica: usize) -> Vec<u8> {
    encode(&(survivor as u64, replica as u64))
}

/// See the module. Every method that returns a `Result` fails if a temporary file does.
pub struct Survivors {
    pub(crate) scratch: Scratch,
    inventories: Vec<Inventory>,
    records: SpillMap,
    /// The number of records, by survivor and replica.
    counts: SortedMap<(usize, usize), u64>,
    /// The shards that they hold.
    pub shards: ShardList,
}

impl Survivors {
    /// Starts without survivors.
    #[must_use]
    pub fn new(scratch: &Scratch) -> Self {
        Self {
            scratch: scratch.clone(),
            inventories: Vec::new(),
            records: SpillMap::new(scratch),
            counts: SortedMap::new(),
            shards: ShardList::new(scratch),
        }
    }

    /// Holds the inventories and their shards in memory.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn of(inventories: &[Inventory], shards: &HeldShards) -> Result<Self, KvError> {
        let mut all = Self::new(&Scratch::in_memory());
        for inventory in inventories {
            all.add(inventory.clone())?;
            if let Some(held) = shards.get(&inventory.node) {
                all.shards.add_node(inventory.node);
                for (id, hash) in held {
                    all.shards.add(inventory.node, *id, *hash)?;
                }
            }
        }
        Ok(all)
    }

    /// Adds a record to an extract of the inventory that is added next. `replica` is an index into its replicas.
    pub fn add_record(&mut self, replica: usize, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        let survivor = self.inventories.len();
        *self.counts.entry((survivor, replica)).or_default() += 1;
        let key = [&prefix(survivor, replica)[..], key].concat();
        self.records.insert(&key, value)
    }

    /// Adds an inventory.
    pub fn add(&mut self, mut inventory: Inventory) -> Result<(), KvError> {
        for (replica, (_, extract)) in inventory.replicas.iter_mut().enumerate() {
            for (key, value) in core::mem::take(&mut extract.0) {
                self.add_record(replica, &key, &value)?;
            }
        }
        self.inventories.push(inventory);
        Ok(())
    }

    /// The inventories, with empty extracts.
    #[must_use]
    pub fn inventories(&self) -> &[Inventory] {
        &self.inventories
    }

    /// A hash of the inventory at this index, with its extracts.
    pub fn fingerprint(&self, survivor: usize) -> Result<u64, KvError> {
        let mut hasher = SipHasher13::new();
        self.encode(survivor, &mut |bytes| {
            hasher.write(bytes);
            Ok(())
        })?;
        Ok(hasher.finish())
    }

    /// Produces the bytes that the codec would for the whole [`Inventory`].
    pub(crate) fn encode(&self, survivor: usize, sink: &mut ByteSink<'_>) -> Result<(), KvError> {
        let Inventory {
            cluster,
            node,
            store,
            boot,
            level,
            addresses,
            highest,
            replicas,
            master,
        } = &self.inventories[survivor];
        sink(&encode(&(
            cluster, node, store, boot, level, addresses, highest,
        )))?;
        sink(&encode(&(replicas.len() as u64)))?;
        for (replica, (summary, _)) in replicas.iter().enumerate() {
            let count = self.counts.get(&(survivor, replica)).unwrap_or(&0);
            sink(&encode(&(summary, count)))?;
            let prefix = prefix(survivor, replica);
            for pair in self.records.with_prefix(&prefix)? {
                let (key, value) = pair?;
                for bytes in [&key[prefix.len()..], &value[..]] {
                    sink(&encode(&(bytes.len() as u64)))?;
                    sink(bytes)?;
                }
            }
        }
        sink(&encode(master))
    }

    pub(crate) fn compact(&mut self) -> Result<(), KvError> {
        self.records.compact()?;
        self.shards.compact()
    }

    /// All survivors, by node ID. `progress` gets the number of records in each scan of an extract.
    pub(crate) fn open<'a>(
        &'a self,
        progress: &'a dyn Fn(usize),
    ) -> Result<Vec<Survivor<'a>>, KvError> {
        let mut all = Vec::new();
        for (index, inventory) in self.inventories.iter().enumerate() {
            let extract = |replica| SpilledExtract {
                records: &self.records,
                prefix: prefix(index, replica),
                progress,
            };
            all.push(Survivor {
                inventory,
                fingerprint: self.fingerprint(index)?,
                extracts: (0..inventory.replicas.len()).map(extract).collect(),
            });
        }
        all.compact_sort_by_key(|it| it.inventory.node);
        Ok(all)
    }
}

pub(crate) struct Survivor<'a> {
    pub(crate) inventory: &'a Inventory,
    pub(crate) fingerprint: u64,
    /// One for each replica.
    pub(crate) extracts: Vec<SpilledExtract<'a>>,
}

pub(crate) struct SpilledExtract<'a> {
    records: &'a SpillMap,
    prefix: Vec<u8>,
    progress: &'a dyn Fn(usize),
}

impl KvRead for SpilledExtract<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.records.get(&[&self.prefix[..], key].concat())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let [from, to] = [from, to].map(|key| [&self.prefix[..], key].concat());
        let mut found = Vec::new();
        for pair in self.records.starting_at(&from)?.take(limit) {
            let (mut key, value) = pair?;
            if key >= to {
                break;
            }
            key.drain(..self.prefix.len());
            found.push((key, value));
        }
        (self.progress)(found.len());
        Ok(found)
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        Extract::default().read_chunk(chunk, offset, len)
    }
}
