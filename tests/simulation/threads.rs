//! Runs the agents' blocking work one piece at a time, in turns with the runtime's thread.
//!
//! Each piece has a thread, but it runs only while a task of the runtime waits for it, and gives its turn back whenever
//! it waits itself. So the seed decides the order of all disk work, and virtual time stands still during it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use landfall_vm::aside::{Threads, replace_threads};
use tokio::runtime::Handle;

use crate::entropy;

/// Futures of a debug build are large.
const STACK_BYTES: usize = 8 << 20;

type Work = Box<dyn FnOnce() + Send>;

/// The right to run, with what wakes the task that has given it.
struct Turn {
    /// What a thread that is idle begins.
    work: Option<Work>,
    waker: Waker,
}

/// The runtime's end of a thread.
struct Worker {
    turns: Sender<Turn>,
    /// Ends each turn: `Ready` if the work is done.
    ends: Receiver<Poll<()>>,
}

/// The thread's own end.
struct Working {
    turns: Receiver<Turn>,
    ends: Sender<Poll<()>>,
    waker: Waker,
}

thread_local! {
    static WORKING: std::cell::RefCell<Option<Working>> = const { std::cell::RefCell::new(None) };
}

#[derive(Default)]
struct InTurns {
    idle: Arc<Mutex<Vec<Worker>>>,
    begun: AtomicU64,
}

/// Has all blocking work of this process run in turns.
pub fn take_turns() {
    replace_threads(Box::<InTurns>::default());
}

/// Ends this thread's turn with `end`, if it has one, and waits for the next. The process ends while threads wait here.
fn next_turn(end: Option<Poll<()>>) -> Option<Work> {
    WORKING.with_borrow_mut(|working| {
        let working = working.as_mut().expect("only blocking work waits");
        end.into_iter().for_each(|end| _ = working.ends.send(end));
        let Ok(turn) = working.turns.recv() else {
            loop {
                std::thread::park();
            }
        };
        working.waker = turn.waker;
        turn.work
    })
}

impl InTurns {
    fn new_worker(&self) -> Worker {
        let ((give_turn, turns), (ends, ended)) = (channel(), channel());
        let (runtime, number) = (Handle::current(), self.begun.fetch_add(1, Ordering::Relaxed));
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            entropy::pin(number);
            let _within = runtime.enter();
            WORKING.set(Some(Working { turns, ends, waker: Waker::noop().clone() }));
            let mut end = None;
            while let Some(work) = next_turn(end) {
                drop(catch_unwind(AssertUnwindSafe(work)));
                end = Some(Poll::Ready(()));
            }
        });
        drop(thread.unwrap());
        Worker { turns: give_turn, ends: ended }
    }
}

impl Threads for InTurns {
    fn begin(&self, work: Work) {
        let (idle, mut work) = (Arc::clone(&self.idle), Some(work));
        let worker = idle.lock().unwrap().pop();
        let mut worker = Some(worker.unwrap_or_else(|| self.new_worker()));
        tokio::spawn(std::future::poll_fn(move |context| {
            let Worker { turns, ends } = worker.as_ref().unwrap();
            turns.send(Turn { work: work.take(), waker: context.waker().clone() }).unwrap();
            ends.recv().unwrap().map(|()| idle.lock().unwrap().extend(worker.take()))
        }));
    }

    fn wait(&self, mut future: Pin<&mut dyn Future<Output = ()>>) {
        let waker = || WORKING.with_borrow(|working| working.as_ref().expect("only blocking work waits").waker.clone());
        while future.as_mut().poll(&mut Context::from_waker(&waker())).is_pending() {
            next_turn(Some(Poll::Pending));
        }
    }
}
