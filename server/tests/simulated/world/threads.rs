//! Simulated threads, which are coroutines, and their scheduler.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, Yielder};
use strandline_node::platform::channel;
use tokio::task::LocalSet;

use super::process::Process;
use super::{below, network, now_us, record};

/// Only the pages that are used take memory.
const STACK_LEN: usize = 16 << 20;

/// The clock moves after this many steps even if a thread is ready, because it may be spinning.
const STEPS_PER_MILLISECOND_MAX: u32 = 1000;

/// Counts the steps, so that another real thread can notice a simulation that hangs.
pub(crate) static STEPS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The threads by their ids, or `None` for those that have ended.
    static THREADS: RefCell<Vec<Option<Rc<Thread>>>> = const { RefCell::new(Vec::new()) };
    static READY: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    static CURRENT: RefCell<Option<Rc<Thread>>> = const { RefCell::new(None) };
    static SCHEDULER: Cell<Option<Waker>> = const { Cell::new(None) };
    static STEP_TIME_US: Cell<u64> = const { Cell::new(0) };
    static SPARE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

struct Thread {
    id: usize,
    name: String,
    process: Rc<Process>,
    waker: Waker,
    /// Empty while it runs.
    coroutine: Cell<Option<Coroutine<(), (), ()>>>,
    yielder: Cell<*const Yielder<(), ()>>,
    tasks: RefCell<Rc<LocalSet>>,
}

struct Wakeup(usize);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        READY.with_borrow_mut(|ready| {
            if !ready.contains(&self.0) {
                ready.push(self.0);
            }
        });
        if let Some(scheduler) = SCHEDULER.take() {
            scheduler.wake();
        }
    }
}

fn current() -> Rc<Thread> {
    CURRENT.with_borrow(Clone::clone).expect("the caller is a simulated thread")
}

pub(super) fn id() -> usize {
    current().id
}

pub(super) fn process() -> Rc<Process> {
    current().process.clone()
}

/// The machine of the caller, if that is a simulated thread.
pub(super) fn machine() -> Option<u8> {
    CURRENT.try_with(|thread| Some(thread.try_borrow().ok()?.as_ref()?.process.machine)).ok()?
}

pub(super) fn waker() -> Waker {
    current().waker.clone()
}

/// The virtual time, which is cheaper to read here than from Tokio.
pub(super) fn step_time_us() -> u64 {
    STEP_TIME_US.get()
}

/// Returns the time, the machine and the thread, for a line of the log.
pub(crate) fn describe_current() -> String {
    let describe = |one: &Rc<Thread>| format!("machine {} {}", one.process.machine, one.name);
    let thread = CURRENT.with_borrow(|thread| thread.as_ref().map(describe));
    format!("{:7.3} {}", step_time_us() as f64 / 1e6, thread.unwrap_or_default())
}

pub(super) fn tasks(id: usize) -> Rc<LocalSet> {
    let thread = THREADS.with_borrow(|threads| threads[id].clone());
    thread.map(|thread| thread.tasks.borrow().clone()).unwrap_or_default()
}

pub(super) fn cancel_tasks() {
    drop(current().tasks.take());
}

pub(super) fn spawn(process: Rc<Process>, name: &str, run: Box<dyn FnOnce()>) -> usize {
    let stack = SPARE_STACKS.with_borrow_mut(Vec::pop);
    let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_LEN).unwrap());
    let coroutine = Coroutine::with_stack(stack, |yielder: &Yielder<(), ()>, ()| {
        current().yielder.set(yielder);
        run();
        cancel_tasks();
    });

    let id = THREADS.with_borrow(Vec::len);
    let thread = Thread {
        id,
        name: name.into(),
        process,
        waker: Arc::new(Wakeup(id)).into(),
        coroutine: Cell::new(Some(coroutine)),
        yielder: Cell::default(),
        tasks: RefCell::default(),
    };
    thread.waker.wake_by_ref();
    THREADS.with_borrow_mut(|threads| threads.push(Some(Rc::new(thread))));
    id
}

#[allow(unsafe_code)]
pub(super) fn beside(name: &str, helper: Box<dyn FnOnce() + '_>, main: Box<dyn FnOnce() + '_>) {
    // SAFETY: This returns only after the helper has ended. A panic ends the process without
    // unwinding, and the stack of a killed thread is never freed.
    let helper: Box<dyn FnOnce()> = unsafe { std::mem::transmute(helper) };

    let (running, ended) = channel::bounded::<()>(1);
    process().spawn(name, move || {
        helper();
        drop(running);
    });
    main();
    ended.recv().unwrap_err();
}

#[allow(unsafe_code)]
pub(super) fn suspend() {
    // All simulated threads share one real thread, but each has its own rule.
    let _others_may_block = strandline_disk::blocking::allow();

    let yielder = current().yielder.get();
    // SAFETY: It belongs to the coroutine that is running, and lives as long as that does.
    unsafe { &*yielder }.suspend(());
}

/// Runs a thread until it waits.
fn step(id: usize) {
    let Some(thread) = THREADS.with_borrow(|threads| threads[id].clone()) else { return };
    if !thread.process.may_run(&thread.waker) {
        return;
    }

    // A thread can block inside a task. Its set of tasks must then not stay Tokio's current one.
    let entered = thread.tasks.borrow().enter();
    let mut coroutine = thread.coroutine.take().unwrap();
    CURRENT.set(Some(thread.clone()));
    coroutine.resume(());
    drop(entered);

    record(step_time_us() << 20 | id as u64);
    thread.process.notice_writes();
    if coroutine.done() {
        SPARE_STACKS.with_borrow_mut(|stacks| stacks.push(coroutine.into_stack()));
        THREADS.with_borrow_mut(|threads| threads[id] = None);
    } else {
        thread.coroutine.set(Some(coroutine));
    }
}

fn take_ready() -> Option<usize> {
    READY.with_borrow_mut(|ready| {
        (!ready.is_empty()).then(|| ready.swap_remove(below(ready.len() as u64) as usize))
    })
}

/// Runs the threads and the network.
pub(super) async fn schedule() -> ! {
    let mut steps = 0;
    loop {
        let due_us = network::deliver();
        if steps >= STEPS_PER_MILLISECOND_MAX {
            tokio::time::advance(Duration::from_millis(1)).await;
        } else if let Some(id) = take_ready() {
            step(id);
            steps += 1;
            STEPS.fetch_add(1, Ordering::Relaxed);
            continue;
        } else {
            await_work(due_us).await;
        }

        let now_us = now_us();
        if STEP_TIME_US.replace(now_us) != now_us {
            steps = 0;
        }
    }
}

/// Lets Tokio move the clock until a thread is ready or a packet is due.
async fn await_work(due_us: Option<u64>) {
    let ready = std::future::poll_fn(|context| {
        if !READY.with_borrow(Vec::is_empty) {
            return Poll::Ready(());
        }
        SCHEDULER.set(Some(context.waker().clone()));
        Poll::Pending
    });

    match due_us.map(|due_us| Duration::from_micros(due_us - step_time_us())) {
        Some(left) => _ = tokio::time::timeout(left, ready).await,
        None => ready.await,
    }
}
