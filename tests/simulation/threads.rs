//! Runs the agents' blocking jobs one at a time, alternating with the runtime's thread.
//!
//! Each job has a thread, but runs only while a runtime task waits for it, and yields whenever it has to wait itself.
//! So the seed determines the order of all disk work, and virtual time does not advance during it.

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

/// Permission for a worker thread to run, with the waker of the task that granted it.
struct Turn {
    /// The job that an idle thread should start.
    work: Option<Work>,
    waker: Waker,
}

/// The runtime's side of the channels to a worker thread.
struct Worker {
    turns: Sender<Turn>,
    /// Receives the result of each turn: `Ready` if the job is done.
    ends: Receiver<Poll<()>>,
}

/// The worker thread's side of the channels.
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

/// Makes all blocking jobs of this process run one at a time.
pub fn take_turns() {
    replace_threads(Box::<InTurns>::default());
}

/// Reports `end`, if any, as the result of this turn, and waits for the next. Threads still wait here at process exit.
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
