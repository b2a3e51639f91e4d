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

/// A race inside the kernel that no reply or notification can prevent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Race {
    /// splice(2) takes a cached page without a request, and reads the size after the page is dropped and the file has grown.
    SpliceOfDroppedPage,
/// A buffered append copies its bytes to an outdated end before it sends a request, and another thread reads them there.
ReadOfMisplacedAppend,
}
