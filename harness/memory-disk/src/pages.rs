//! The sparse content of a file, and the changes to it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A page in bytes.
pub(crate) const PAGE: usize = 4096;
const PAGE_U64: u64 = PAGE as u64;

/// An allocated page; `None` stands for zeros.
type Page = Option<Arc<[u8; PAGE]>>;

/// A file's length and its pages. Clones share pages until they are written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    len: u64,
    pages: BTreeMap<u64, Page>,
}

/// The numbers of the pages that a range of bytes touches.
fn touched(offset: u64, bytes: u64) -> Option<RangeInclusive<u64>> {
    (bytes > 0).then(|| offset / PAGE_U64..=(offset + bytes - 1) / PAGE_U64)
}

/// A place inside a page or a buffer.
fn place(value: u64) -> usize {
    usize::try_from(value).expect("within memory")
}

impl Pages {
    /// The length in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// The number of allocated pages.
    pub(crate) fn count(&self) -> u64 {
        self.pages.len() as u64
    }

    /// The number of pages in a range that are not allocated.
    pub(crate) fn missing(&self, offset: u64, bytes: u64) -> u64 {
        touched(offset, bytes).map_or(0, |range| {
            let wanted = range.end() - range.start() + 1;
            wanted - self.pages.range(range).count() as u64
        })
    }

    /// The pages that hold bytes other than zero, and their numbers.
    pub(crate) fn contents(&self) -> impl Iterator<Item = (u64, &[u8; PAGE])> {
        let pages = self.pages.iter();
        pages.filter_map(|(number, page)| Some((*number, page.as_deref()?)))
    }

    /// Whether `page`, of a clone, has been this page all along.
    pub(crate) fn shares(&self, number: u64, page: &[u8; PAGE]) -> bool {
        let own = self.pages.get(&number).and_then(Option::as_deref);
        own.is_some_and(|own| std::ptr::eq(own, page))
    }

    /// Calls `each` with the page number, the range inside the page and the range of the bytes, page by page.
    fn walk(
        offset: u64,
        bytes: usize,
        mut each: impl FnMut(u64, std::ops::Range<usize>, std::ops::Range<usize>),
    ) {
        let mut done = 0;
        while done < bytes {
            let at = offset + done as u64;
            let start = place(at % PAGE_U64);
            let step = (PAGE - start).min(bytes - done);
            each(at / PAGE_U64, start..start + step, done..done + step);
            done += step;
        }
    }

    /// Fills the buffer; the caller has checked the length.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) {
        Self::walk(offset, buffer.len(), |number, inside, outside| {
            match self.pages.get(&number) {
                Some(Some(page)) => buffer[outside].copy_from_slice(&page[inside]),
                Some(None) | None => buffer[outside].fill(0),
            }
        });
    }

    /// Writes, extending the file if needed.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        Self::walk(offset, bytes.len(), |number, inside, outside| {
            let page = self.pages.entry(number).or_default();
            let bytes = &bytes[outside];
            if page.is_none() && [0; PAGE].starts_with(bytes) {
                return;
            }
            // Replacing a whole page needs neither zeros nor a copy of a shared page first.
            if bytes.len() == PAGE {
                let copy: Arc<[u8]> = Arc::from(bytes);
                *page = Some(copy.try_into().expect("it has the length of a page"));
                return;
            }
            let page = page.get_or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(page)[inside].copy_from_slice(bytes);
        });
        if !bytes.is_empty() {
            self.len = self.len.max(offset + bytes.len() as u64);
        }
    }

    /// Truncates the file, or extends it with zeros.
    pub(crate) fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.pages.split_off(&len.div_ceil(PAGE_U64));
            if let Some(Some(page)) = self.pages.get_mut(&(len / PAGE_U64)) {
                Arc::make_mut(page)[place(len % PAGE_U64)..].fill(0);
            }
        }
        self.len = len;
    }

    /// Allocates a range, extending the file if needed.
    pub(crate) fn allocate(&mut self, offset: u64, bytes: u64) {
        for number in touched(offset, bytes).into_iter().flatten() {
            self.pages.entry(number).or_default();
        }
        if bytes > 0 {
            self.len = self.len.max(offset + bytes);
        }
    }

    /// Frees the whole pages in a range, and zeroes the rest of it.
    pub(crate) fn punch(&mut self, offset: u64, bytes: u64) {
        let end = offset.saturating_add(bytes);
        for number in touched(offset, bytes).into_iter().flatten() {
            let (first, last) = (number * PAGE_U64, (number + 1) * PAGE_U64);
            if offset <= first && last <= end {
                self.pages.remove(&number);
            } else if let Some(Some(page)) = self.pages.get_mut(&number) {
                let inside = place(offset.max(first) - first)..place(end.min(last) - first);
                Arc::make_mut(page)[inside].fill(0);
            }
        }
    }

    /// Takes over from `other` the pages of a range, shared, and the length.
    pub(crate) fn adopt(&mut self, other: &Self, offset: u64, bytes: u64) {
        for number in touched(offset, bytes).into_iter().flatten() {
            match other.pages.get(&number) {
                Some(page) => self.pages.insert(number, page.clone()),
                None => self.pages.remove(&number),
            };
        }
        self.len = other.len;
    }

    /// Flips one bit of a byte, if the page it is in has been written.
    pub(crate) fn flip(&mut self, offset: u64, bit: u32) {
        if let Some(Some(page)) = self.pages.get_mut(&(offset / PAGE_U64)) {
            Arc::make_mut(page)[place(offset % PAGE_U64)] ^= 1 << (bit % 8);
        }
    }
}

/// A change to a file's bytes.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// Bytes written at an offset.
    Write(u64, Vec<u8>),
    /// The length before and after.
    Length(u64, u64),
    /// An offset and length that are allocated.
    Allocate(u64, u64),
    /// An offset and length that become a hole.
    Punch(u64, u64),
}

impl Change {
    /// Applies it to a file.
    pub(crate) fn apply(&self, pages: &mut Pages) {
        match self {
            Self::Write(offset, bytes) => pages.write(*offset, bytes),
            Self::Length(_, to) => pages.set_len(*to),
            Self::Allocate(offset, bytes) => pages.allocate(*offset, *bytes),
            Self::Punch(offset, bytes) => pages.punch(*offset, *bytes),
        }
    }

    /// The range of bytes it may have changed: offset and length.
    pub(crate) fn range(&self) -> (u64, u64) {
        match self {
            Self::Write(offset, bytes) => (*offset, bytes.len() as u64),
            Self::Length(from, to) => (*from.min(to), from.abs_diff(*to)),
            Self::Allocate(offset, bytes) | Self::Punch(offset, bytes) => (*offset, *bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::Rng;

    #[test]
    fn pages_are_a_plain_array_of_bytes() {
        for seed in 0..100 {
            let mut rng = Rng::new(seed);
            let (mut pages, mut plain) = (Pages::default(), Vec::<u8>::new());
            for step in 0..60_u8 {
                let offset = rng.below(30_000);
                let bytes = rng.below(12_000);
                let (start, end) = (place(offset), place(offset + bytes));
                match rng.below(6) {
                    0 => {
                        pages.set_len(offset);
                        plain.resize(start, 0);
                    }
                    1 => {
                        pages.punch(offset, bytes);
                        let end = end.min(plain.len());
                        plain[start.min(end)..end].fill(0);
                    }
                    2 => {
                        pages.allocate(offset, bytes);
                        if bytes > 0 {
                            plain.resize(plain.len().max(end), 0);
                        }
                    }
                    _ => {
                        let fill = step % 4;
                        pages.write(offset, &vec![fill; place(bytes)]);
                        if bytes > 0 {
                            plain.resize(plain.len().max(end), 0);
                            plain[start..end].fill(fill);
                        }
                    }
                }
                assert_eq!(pages.len(), plain.len() as u64, "seed {seed}");
                let mut read = vec![9; plain.len()];
                pages.read(0, &mut read);
                assert!(read == plain, "seed {seed} step {step}");
            }
        }
    }
}
