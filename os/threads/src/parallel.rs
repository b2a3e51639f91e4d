//! Parallel maps on scoped threads, which keep the order of their results.
//!
//! The threads and channels handle only indices, so that their code is compiled once and not for each caller's types.
//! If a thread cannot be started, the others do its share.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::{panic, thread};

use parking_lot::{Mutex, MutexGuard};

/// An iterator that any thread may advance.
pub type Stream<'a, T> = &'a mut (dyn Iterator<Item = T> + Send);

/// Maps all items, on at most `threads` threads including the caller's.
pub fn map<'a, T: Sync, R: Send>(
    threads: usize,
    items: &'a [T],
    work: impl Fn(&'a T) -> R + Sync,
) -> Vec<R> {
    map_while(threads, items, || true, work)
}

/// Maps the first item, and further ones while `proceed` holds. The results belong to a prefix of `items`.
pub fn map_while<'a, T: Sync, R: Send>(
    threads: usize,
    items: &'a [T],
    proceed: impl Fn() -> bool + Sync,
    work: impl Fn(&'a T) -> R + Sync,
) -> Vec<R> {
    let results = Mutex::new(Vec::new());
    for_each_index(threads, items.len(), &proceed, &|index| {
        let result = work(&items[index]);
        let mut results = results.lock();
        while results.len() <= index {
            results.push(None);
        }
        results[index] = Some(result);
    });
    results.into_inner().into_iter().flatten().collect()
}

fn for_each_index(
    threads: usize,
    len: usize,
    proceed: &(dyn Fn() -> bool + Sync),
    work: &(dyn Fn(usize) + Sync),
) {
    let next = AtomicUsize::new(0);
    let worker = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= len {
                break;
            }
            work(index);
            if !proceed() {
                break;
            }
        }
    };
    beside_workers(
        threads.min(len).saturating_sub(1),
        &worker,
        Box::new(|_| worker()),
    );
}

/// Applies `work` to the inputs on `threads` threads, which also advance `inputs`. They stay at most `threads + 1`
/// inputs ahead of `consume`, and stop when it returns.
pub fn map_stream<I, O: Send, R>(
    threads: usize,
    inputs: Stream<'_, I>,
    work: &(dyn Fn(I) -> O + Sync),
    consume: impl FnOnce(Stream<'_, O>) -> R,
) -> R {
    let inputs = Mutex::new(inputs);
    let slots: Vec<_> = (0..=threads).map(|_| Mutex::new(None)).collect();
    let produce = |slot: usize, mut queue: MutexGuard<'_, Option<Queue>>| {
        let Some(input) = inputs.lock().next() else {
            *queue = None;
            return false;
        };
        drop(queue);
        let output = work(input);
        *slots[slot].lock() = Some(output);
        true
    };

    let mut result = None;
    let consume = |filled: Stream<'_, usize>| {
        let take = |slot: usize| slots[slot].lock().take().expect("the slot was filled");
        result = Some(consume(&mut filled.map(take)));
    };
    fill_slots(threads, &produce, Box::new(consume));
    result.expect("the consumer has run")
}

/// Runs `work` for all items on at most `threads` threads.
///
/// # Errors
/// The first error in the order of `items`, which stops the threads.
pub fn try_for_each<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: &(dyn Fn(&T) -> Result<(), E> + Sync),
) -> Result<(), E> {
    let threads = threads.min(items.len()).max(1);
    map_stream(threads, &mut items.iter(), &|it| work(it), |results| {
        results.collect()
    })
}

/// The results that the consumer has yet to wait for, in order. Each channel delivers the index of a filled slot.
struct Queue {
    pending: SyncSender<Receiver<usize>>,
    next_slot: usize,
}

/// Takes an input, unlocks the queue, and fills the slot. After the last input, it closes the queue and returns false.
type Produce<'a> = &'a (dyn Fn(usize, MutexGuard<'_, Option<Queue>>) -> bool + Sync);

/// Receives the filled slots, and must empty each before it asks for the next.
type Consume<'a> = Box<dyn FnOnce(Stream<'_, usize>) + 'a>;

/// Uses `threads + 1` slots in rotation: one for each place in the queue, and one that the consumer waits for.
fn fill_slots(threads: usize, produce: Produce<'_>, consume: Consume<'_>) {
    let (pending, results) = sync_channel(threads);
    let shared = Mutex::new(Some(Queue {
        pending,
        next_slot: 0,
    }));
    let fill_next = || {
        let mut guard = shared.lock();
        let queue = guard.as_mut()?;
        let (filled, receiver) = sync_channel(1);
        queue.pending.send(receiver).ok()?;
        let slot = queue.next_slot;
        queue.next_slot = (slot + 1) % (threads + 1);
        produce(slot, guard).then(|| filled.send(slot))
    };
    let consumer = |workers| {
        if workers == 0 {
            // At the PID limit, the consumer does the work.
            consume(&mut std::iter::from_fn(|| {
                produce(0, shared.lock()).then_some(0)
            }));
        } else {
            // A channel without a slot ends the stream. Dropping `results` stops the workers.
            consume(&mut results.into_iter().map_while(|slot| slot.recv().ok()));
        }
    };
    beside_workers(
        threads,
        &|| while fill_next().is_some() {},
        Box::new(consumer),
    );
}

/// Runs `worker` on at most `threads` new threads, and `caller`, which receives their number, on this one. A worker's
/// panic resumes here.
fn beside_workers(threads: usize, worker: &(dyn Fn() + Sync), caller: Box<dyn FnOnce(usize) + '_>) {
    thread::scope(|scope| {
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, worker).ok();
        let workers: Vec<_> = (0..threads).map_while(spawn).collect();
        caller(workers.len());
        for worker in workers {
            if let Err(cause) = worker.join() {
                panic::resume_unwind(cause);
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn results_keep_their_order_on_any_number_of_threads() {
        let items: Vec<usize> = (0..200).collect();
        for threads in [0, 1, 2, 7] {
            assert_eq!(map(threads, &items, |it| *it), items);
            let streamed: Vec<_> =
                map_stream(threads, &mut (0..200), &|it: usize| it, |all| all.collect());
            assert_eq!(streamed, items);
        }
    }

    #[test]
    fn calls_overlap() {
        let barrier = Barrier::new(3);
        let meet = |_: &u8| usize::from(barrier.wait().is_leader());
        assert_eq!(map(3, &[0; 3], meet).iter().sum::<usize>(), 1);
        assert_eq!(
            map_stream(3, &mut [0; 3].iter(), &meet, |all| all.sum::<usize>()),
            1
        );
    }

    #[test]
    fn a_stopped_map_returns_a_prefix() {
        assert_eq!(map_while(2, &[1, 2, 3, 4], || false, |it| *it), [1, 2]);
    }

    #[test]
    fn workers_stay_close_to_the_consumer_and_stop_with_it() {
        let mut inputs = 0..1000;
        assert_eq!(
            map_stream(4, &mut inputs, &|it| it, |all| all.nth(9)),
            Some(9)
        );
        assert!(inputs.start <= 10 + 4, "took {} inputs", inputs.start);
    }

    #[test]
    fn the_first_error_is_returned() {
        let check = |it: &u8| if *it < 3 { Ok(()) } else { Err(*it) };
        assert_eq!(try_for_each(4, &[1, 2, 3, 4, 5], &check), Err(3));
    }

    #[test]
    #[should_panic(expected = "bad input")]
    fn a_workers_panic_reaches_the_caller() {
        map_stream(
            2,
            &mut (0..100),
            &|it| assert_ne!(it, 5, "bad input"),
            |all| all.count(),
        );
    }
}
