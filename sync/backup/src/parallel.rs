//! A parallel map that keeps the order of its results, and bounds how many wait.

use std::sync::mpsc::sync_channel;

use parking_lot::Mutex;

/// An iterator that any thread may advance.
pub(crate) type Stream<'a, T> = &'a mut (dyn Iterator<Item = T> + Send);

/// Applies `work` to the inputs on so many threads, which also advance `inputs`. At most twice as many results exist at a
/// time. The threads stop when `consume` returns.
pub(crate) fn map<I, O: Send, R>(
    threads: usize,
    inputs: Stream<'_, I>,
    work: &(dyn Fn(I) -> O + Sync),
    consume: impl FnOnce(Stream<'_, O>) -> R,
) -> R {
    let (queue, results) = sync_channel(threads);
    let shared = Mutex::new(Some((inputs, queue)));
    let next = || {
        let mut shared = shared.lock();
        let (inputs, queue) = shared.as_mut()?;
        let (sender, receiver) = sync_channel(1);
        let input = queue.send(receiver).ok().and_then(|()| inputs.next());
        if input.is_none() {
            *shared = None;
        }
        Some((input?, sender))
    };
    std::thread::scope(|scope| {
        let worker = || {
            while let Some((input, sender)) = next() {
                drop(sender.send(work(input)));
            }
        };
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, worker).ok();
        if (0..threads).map_while(spawn).count() == 0 {
            // At the PID limit, the consumer does the work.
            let (inputs, _) = shared.lock().take().expect("no thread has run");
            return consume(&mut inputs.map(work));
        }
        // A slot without a result ends the stream. After a panic, the scope panics too.
        consume(&mut results.into_iter().map_while(|slot| slot.recv().ok()))
    })
}

/// Runs `work` for all items, and stops at the first error.
pub(crate) fn try_for_each<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: &(dyn Fn(&T) -> Result<(), E> + Sync),
) -> Result<(), E> {
    let threads = threads.min(items.len()).max(1);
    map(threads, &mut items.iter(), &|it| work(it), |results| {
        results.collect()
    })
}
