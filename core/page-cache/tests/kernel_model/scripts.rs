//! Fixed sequences of events that the model does not produce.

use std::time::Duration;

use polyfs_page_cache::{
    Access, Action, Caller, Config, Content, Event, OpenMode, Outcome, PageCache, Permit, Report,
    RequestId,
};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

const INO: Ino = Ino(2);
const HANDLE: Handle = Handle(1);
const MODE: OpenMode = OpenMode {
    writes_directly: false,
    can_dirty: true,
    is_synchronous: false,
};

/// One leased file. A request's token is its name.
struct Script {
    cache: PageCache<&'static str>,
    now: Instant,
    size: u64,
}

impl Script {
    fn new(size: u64) -> Self {
        let cache = PageCache::new(Config {
            page_bytes: 4096,
            request_bytes: 1 << 20,
            flushes_before_direct_io: true,
            awaits_write_back: true,
            waiting_writes_max: 48,
        });
        let now = Instant(0);
        Self { cache, now, size }
    }

    fn send(&mut self, event: Event<&'static str>) -> Vec<Action<&'static str>> {
        let content = Content {
            size: self.size,
            generation: 1,
            change: 1,
            is_leased: true,
            permissions: (0o644, 0, 0),
        };
        self.cache.handle(self.now, INO, || Some(content), event)
    }

    #[track_caller]
    fn begin(&mut self, id: u64, access: Access) -> Permit {
        let event = Event::Begin(RequestId(id), caller(1), access, "access");
        permit(self.send(event), "access").expect("it starts at once")
    }
}

const fn caller(thread: u32) -> Caller {
    let handle = Some(HANDLE);
    Caller { thread, handle }
}

fn permit(actions: Vec<Action<&'static str>>, name: &str) -> Option<Permit> {
    actions.into_iter().find_map(|action| match action {
        Action::Resume(token, permit) if token == name => Some(permit),
        _ => None,
    })
}

#[test]
fn zeros_stored_to_an_inherited_mapping_are_written_back() {
    let mut file = Script::new(8192);
    file.send(Event::Inherited(HANDLE, MODE));
    file.begin(1, Access::Fill(4096..8192));
    file.send(Event::Finish(RequestId(1), Outcome::Done(4096), "fill"));
    assert!(file.cache.poll_inode_lock(INO));
    file.now = file.now + Duration::from_millis(10);
    assert!(permit(file.send(Event::Tick), "fill").is_some());
    file.send(Event::Report(caller(2), Report::InodeLocked, "lock"));
    let written = file
        .begin(2, Access::WriteBack(0..4096))
        .parts(0, &[0; 4096]);
    assert_eq!(written.into_iter().flatten().count(), 4096);
}

#[test]
fn a_stat_does_not_wait_for_a_local_copy() {
    let mut file = Script::new(0);
    file.send(Event::Opened {
        handle: HANDLE,
        mode: MODE,
        keeps_pages: false,
    });
    file.send(Event::Writable(HANDLE));
    let copy = Access::Allocate {
        range: 0..1 << 30,
        overwrites: true,
        extends: true,
    };
    file.begin(1, copy);
    file.size = 1 << 20;
    let actions = file.send(Event::Report(caller(2), Report::Stat(file.size), "stat"));
    let raises = |it: &Action<_>| matches!(it, Action::RaiseSize(size) if *size == file.size);
    assert!(actions.iter().any(raises), "{actions:?}");
    assert!(permit(file.send(Event::Raised), "stat").is_some());
}
