//! The races that the seeds must reach, and those that the checks exclude.

macro_rules! marks {
    ($($name:ident,)*) => {
        /// A coverage mark.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Mark { $($name,)* }

        pub(crate) const MARKS: &[Mark] = &[$(Mark::$name,)*];
    };
}

marks! {
    AttributesIgnored,
    ReplyOutdated,
    ShortReadLoweredSize,
    SizeRaised,
    RefreshIgnored,
    PageLaundered,
    WriteBackMasked,
    WriteBackHeldByTruncation,
    TailLocked,
    ReaderAwaited,
    AppendMisplaced,
    RollbackIgnored,
    FillDuringRecall,
}

/// A race that no request reveals to the mount in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Race {
    /// A thread takes a cached page without any request, and reads the size after the page is dropped and the file has grown.
    UnannouncedReader,
    /// A buffered write extends the file within a page that was dropped, and that a reader still holds.
    ExtensionOfHeldPage,
    /// An invalidation ends while the write-back of a copy of its page has yet to reach the mount.
    UnseenWriteBack,
    /// The size changes before the mount has sent a SETATTR reply that it has already decided on.
    OvertakenSetattr,
    /// Another mount writes into the range of a fallocate(2), which is read before the kernel zeroes its cache of that range.
    OvertakenFallocate,
    /// A buffered write reads an outdated size. Before it discards the cache from there on, a mapping dirties a page in it.
    StoreInOutdatedHole,
    /// A mapping stores beyond the end while another thread's write extends the file there.
    StoreDuringExtension,
    /// A buffered append copies its bytes to an outdated end before it sends a request, and another thread reads them there.
    ReadOfMisplacedAppend,
}
