//! Leaves out the extended attributes that no Linux filesystem can hold, such as those of macOS.

use std::io::Read;

use polyfs_schema::acl::AclKind;
use polyfs_schema::limits::{XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};

use crate::{Entry, EntryPath, Error, Kind, Sink};

type OnSkip<'a> = &'a mut (dyn FnMut(&EntryPath, &[u8]) + Send);

/// Passes a tree on to `sink`, and the name of each attribute that Linux cannot hold to `on_skip` instead.
pub fn linux_attributes_only<'a>(
    sink: &'a mut dyn Sink,
    on_skip: OnSkip<'a>,
) -> Box<dyn Sink + 'a> {
    Box::new(Filter { sink, on_skip })
}

struct Filter<'a> {
    sink: &'a mut dyn Sink,
    on_skip: OnSkip<'a>,
}

/// The rules of xattr(7).
fn is_supported(kind: &Kind, name: &[u8], value: &[u8]) -> bool {
    let within = |namespace: &[u8]| name.len() > namespace.len() && name.starts_with(namespace);
    let has_user_attributes = matches!(kind, Kind::File(_) | Kind::Directory | Kind::HardLink(_));
    let is_known = (within(b"user.") && has_user_attributes)
        || within(b"trusted.")
        || within(b"security.")
        || AclKind::of_xattr(name).is_some();
    is_known
        && !name.contains(&0)
        && name.len() <= XATTR_NAME_BYTES_MAX
        && value.len() <= XATTR_VALUE_BYTES_MAX
}

impl Sink for Filter<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        let mut filtered = std::borrow::Cow::Borrowed(entry);
        for (name, value) in &entry.metadata.xattrs {
            if !is_supported(&entry.kind, name, value) {
                (self.on_skip)(&entry.path, name);
                filtered.to_mut().metadata.xattrs.remove(name);
            }
        }
        self.sink.add(&filtered, data)
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.sink.finish()
    }
}
