//! Machines in one thread, which take the place of the operating system.
//!
//! Code takes no virtual time. The clock moves, in whole milliseconds, only when every thread
//! waits. The seed decides which of the ready threads runs next.

pub(crate) mod network;
pub(crate) mod process;
mod threads;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use rustix::time::ClockId;
use strandline_disk::Disk;
use strandline_disk::random::Random;
use strandline_disk::simulated::SimulatedDisk;
use strandline_engine::Engine;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::simulation::{self, Connecting, Datagrams, Listener, Simulation};
use tokio::task::LocalSet;

use process::Process;
pub(crate) use threads::{STEPS, describe_current};

/// The machine of the clients and of the test. The servers have the following numbers.
pub(crate) const CLIENTS: u8 = 0;

/// The wall clock at the start, in January 2030.
const EPOCH_US: u64 = 1_893_456_000_000_000;
/// The monotonic clock at the start.
const UPTIME_US: u64 = 1_000_000_000;

thread_local! {
    static RANDOM: RefCell<Option<Random>> = const { RefCell::new(None) };
    static TRACE: RefCell<DefaultHasher> = RefCell::default();
    /// The seconds by which the wall clock of each machine is ahead.
    static CLOCK_SHIFTS: RefCell<BTreeMap<u8, i64>> = const { RefCell::new(BTreeMap::new()) };
    /// The time that a lookup takes on the machines that take every address for a name.
    static LOOKUP_TIMES: RefCell<BTreeMap<u8, Duration>> = const { RefCell::new(BTreeMap::new()) };
    static START: Instant = Instant::now();
}

/// Runs `test` on the machine of the clients. It must end the process, because the threads of
/// killed servers can never be unwound. The calling thread must not have created a hash map.
pub(crate) fn run(seed: u64, test: impl FnOnce() + 'static) -> ! {
    RANDOM.set(Some(Random::new(seed)));
    simulation::install(&World);

    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(tokio::task::unconstrained(async {
        Process::new(CLIENTS, SimulatedDisk::new(seed)).spawn("test", test);
        threads::schedule().await
    }))
}

/// The virtual time since the start.
pub(crate) fn now() -> Duration {
    START.with(Instant::elapsed)
}

fn now_us() -> u64 {
    now().as_micros().try_into().unwrap()
}

/// Sets the wall clock of a machine this far ahead of the right time. It lasts across restarts.
pub(crate) fn shift_clock(machine: u8, ahead_s: i64) {
    CLOCK_SHIFTS.with_borrow_mut(|shifts| shifts.insert(machine, ahead_s));
}

/// Makes a machine look up each address that it connects to, in this time. It lasts across restarts.
pub(crate) fn set_lookup_time(machine: u8, time: Duration) {
    LOOKUP_TIMES.with_borrow_mut(|times| times.insert(machine, time));
}

/// Returns a number below `bound` that follows from the seed.
pub(crate) fn below(bound: u64) -> u64 {
    RANDOM.with_borrow_mut(|random| random.as_mut().unwrap().below(bound))
}

pub(crate) fn pick<T: Copy>(choices: &[T]) -> T {
    choices[below(choices.len() as u64) as usize]
}

fn record(event: impl Hash) {
    TRACE.with_borrow_mut(|trace| event.hash(trace));
}

/// A hash of which thread has run when, and of all bytes that were sent or written to a disk.
pub(crate) fn trace() -> u64 {
    TRACE.with_borrow(Hasher::finish)
}

/// Replaces the function of the C library from which Rust seeds its hash maps, and Tokio the order
/// of `select!`. Neither has a stable way to take a seed.
///
/// # Safety
///
/// `buffer` must be valid for writing `len` bytes.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: u32) -> isize {
    let mut bytes = vec![0; len];
    RANDOM
        .with_borrow_mut(|random| random.as_mut().unwrap_or(&mut Random::new(0)).fill(&mut bytes));

    // SAFETY: The caller promises the room, and `bytes` is another allocation.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), len) };
    len.cast_signed()
}

/// Replaces another function of the C library, because the id of a new log derives from its result.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
extern "C" fn getpid() -> i32 {
    1
}

/// Replaces the wall clock of the C library too. The cache of scripts is below the platform module,
/// and sends its times to other nodes. `time` gets the seconds and the nanoseconds.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: i32, time: &mut MaybeUninit<[i64; 2]>) -> i32 {
    if clock == ClockId::Realtime as i32 {
        let now_us = World.now_us().cast_signed();
        time.write([now_us / 1_000_000, now_us % 1_000_000 * 1000]);
    } else {
        // This asks the kernel without the C library.
        let now = rustix::time::clock_gettime(ClockId::Monotonic);
        time.write([now.tv_sec, now.tv_nsec]);
    }
    0
}

struct World;

impl Simulation for World {
    fn now_us(&self) -> u64 {
        let shift = |machine| CLOCK_SHIFTS.with_borrow(|shifts| shifts.get(&machine).copied());
        let ahead_s = threads::machine().and_then(shift).unwrap_or(0);
        (EPOCH_US + threads::step_time_us()).saturating_add_signed(ahead_s * 1_000_000)
    }

    fn steady_us(&self) -> u64 {
        UPTIME_US + threads::step_time_us()
    }

    fn draw(&self) -> u64 {
        below(u64::MAX)
    }

    fn spawn(&self, name: &str, run: Box<dyn FnOnce()>) -> usize {
        threads::spawn(threads::process(), name, run)
    }

    fn beside(&self, name: &str, helper: Box<dyn FnOnce() + '_>, main: Box<dyn FnOnce() + '_>) {
        threads::beside(name, helper, main);
    }

    fn thread(&self) -> usize {
        threads::id()
    }

    fn waker(&self) -> Waker {
        threads::waker()
    }

    fn suspend(&self) {
        threads::suspend();
    }

    fn tasks(&self, thread: usize) -> Rc<LocalSet> {
        threads::tasks(thread)
    }

    fn cancel_tasks(&self) {
        threads::cancel_tasks();
    }

    fn disk(&self) -> Arc<dyn Disk> {
        threads::process().disk()
    }

    fn wait_for_disk(&self, work: &mut dyn FnMut()) {
        threads::process().wait_for_disk(work);
    }

    fn remove_dir_all(&self, dir: &Path) -> strandline_disk::Result<()> {
        threads::process().remove_dir_all(dir)
    }

    fn run_store(&self, db: Engine) {
        threads::process().add_store(db);
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Arc<dyn Listener>> {
        network::listen(threads::process().machine, address)
    }

    fn lookup_time(&self) -> Option<(usize, Duration)> {
        let process = threads::process();
        LOOKUP_TIMES.with_borrow(|times| Some((process.id, *times.get(&process.machine)?)))
    }

    fn connect(&self, address: SocketAddr) -> Connecting {
        Box::pin(network::connect(threads::process().machine, address))
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        network::bind(threads::process().machine, address)
    }
}
