//! Attaches views to a response.
//!
//! Attributes that appear in both a listing and its views are sent once, which saves a third of the bytes.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use crate::attr::Attr;
use crate::lease::Views;
use crate::meta::MetaReply;
use crate::request::Answer;

impl Views {
    /// A mode bit that only [`Self::attrs`] carry: the inode has no extended attribute. Level 5.
    pub const NO_XATTRS: u16 = 0o40000;
}

fn without_flag(attr: &Attr) -> Attr {
    Attr {
        mode: attr.mode & !Views::NO_XATTRS,
        ..attr.clone()
    }
}

impl Answer {
    /// Attaches views, if there are any.
    #[must_use]
    pub fn with_views(mut self, views: Option<Views>) -> Self {
        let Some(views) = views else { return self };
        if let Self::Meta(Ok(MetaReply::Entries { entries, .. })) = &mut self {
            let granted: BTreeMap<_, _> = views.attrs.iter().map(|attr| (attr.ino, attr)).collect();
            for entry in entries {
                entry.attr.take_if(|attr| {
                    granted
                        .get(&entry.ino)
                        .is_some_and(|view| without_flag(view) == *attr)
                });
            }
        }
        Self::Viewed(Box::new(self), views)
    }

    /// The inverse of [`Self::with_views`].
    #[must_use]
    pub fn and_its_views(self) -> (Self, Option<Views>) {
        let Self::Viewed(mut answer, views) = self else {
            return (self, None);
        };
        if let Self::Meta(Ok(MetaReply::Entries { entries, .. })) = &mut *answer {
            let granted: BTreeMap<_, _> = views.attrs.iter().map(|attr| (attr.ino, attr)).collect();
            for entry in entries.iter_mut().filter(|entry| entry.attr.is_none()) {
                entry.attr = granted.get(&entry.ino).copied().map(without_flag);
            }
        }
        (*answer, Some(views))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::attr::FileKind;
    use crate::place::{Cookie, Ino};
    use crate::request::LeaseSerial;
    use crate::vfs::DirEntry;

    /// A listing of three entries, with attributes for those in `shown`.
    fn listing(shown: &[u64]) -> Answer {
        let entry = |number| DirEntry {
            cookie: Cookie(number),
            name: vec![b'a'],
            ino: Ino(number),
            kind: FileKind::Regular,
            attr: shown.contains(&number).then(|| attr(number)),
        };
        let entries = [1, 2, 3].map(entry).into();
        Answer::Meta(Ok(MetaReply::Entries { entries, end: true }))
    }

    fn attr(number: u64) -> Attr {
        Attr::of_removed(Ino(number), FileKind::Regular)
    }

    #[test]
    fn granted_attributes_travel_once_and_arrive_in_both_places() {
        let views = Views {
            serial: LeaseSerial { term: 1, number: 1 },
            names: vec![],
            attrs: vec![Attr {
                mode: Views::NO_XATTRS,
                ..attr(2)
            }],
            parts: vec![],
        };
        let sent = listing(&[1, 2]).with_views(Some(views.clone()));
        assert_eq!(sent, Answer::Viewed(listing(&[1]).into(), views.clone()));
        assert_eq!(sent.and_its_views(), (listing(&[1, 2]), Some(views)));
    }
}
