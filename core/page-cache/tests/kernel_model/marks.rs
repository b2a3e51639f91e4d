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
    InodeLocked,
    RefreshIgnored,
    PageLaundered,
    WriteBackMasked,
    WriteBackHeldByTruncation,
    WriteBackDrained,
    TailLocked,
    ReaderAwaited,
    AppendMisplaced,
    RollbackIgnored,
    FillDuringRecall,
    ParallelWrites,
    RequestZeroed,
    TruncationAwaited,
}

/// A race inside the kernel that spoils one unlocked read of a growing file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadRace {
    /// A thread that no request has named takes a cached page, and reads the size after the page is dropped and the file has grown.
    UnannouncedReader,
    /// A buffered write extends the file within a page that was dropped, and that a reader still holds.
    ExtensionOfHeldPage,
    /// A buffered append copies its bytes to an outdated end before it sends a request, and another thread reads them there.
    MisplacedAppend,
}

/// A race inside the kernel after which the content is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Race {
    /// No drain could reach a write-back. It arrives after another mount's change and fails with EIO, or on Linux 6.1 after
    /// a direct read of its page.
    UndrainedWriteBack,
    /// Another mount writes into the range of a fallocate(2), which is read before the kernel zeroes its cache of that range.
    OvertakenFallocate,
    /// A mapping stores beyond the end while another thread's write extends the file there.
    StoreDuringExtension,
}
