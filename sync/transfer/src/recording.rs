//! A stream in memory, for tests and fuzzing.

use std::io::Read;

use crate::{Entry, Error, Sink, Source};

/// Entries with their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recording(pub(crate) Vec<(Entry, Vec<u8>)>);

impl Recording {
    pub(crate) fn of(source: &mut dyn Source) -> Result<Self, Error> {
        let mut recording = Self::default();
        source.send_to(&mut recording)?;
        Ok(recording)
    }
}

impl Source for Recording {
    fn send_to(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut entries = self.0.iter();
        entries.try_for_each(|(entry, data)| sink.add(entry, &mut &data[..]))
    }
}

impl Sink for Recording {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        let mut bytes = Vec::new();
        data.read_to_end(&mut bytes)
            .map_err(Error::reading(&entry.path))?;
        self.0.push((entry.clone(), bytes));
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Error> {
        Ok(())
    }
}
