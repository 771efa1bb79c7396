//! Sends the largest and most repetitive arguments to every data command in the table.
//!
//! Each request gets a small budget, and data that is several times larger. The test counts the
//! rows, the allocations and the bytes that it uses, and fails if the budget has not paid for them.
//! Every charge looks at the kill switch, so work that is paid for can also be stopped.
//!
//! The arguments are derived from the arity and the key positions of the command. A command that
//! accepts none of them fails the test, until it has a line in `hostile.txt`.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::BTreeSet;

use strandline_engine::{EntryHeader, EntryKind};
use strandline_test_script::parse;

use super::fixture::Fixture;
use super::runner::expand;
use crate::clients::{OwnedArgs, Subscriber, Topic};
use crate::commands::{Command, Handler, table};
use crate::error::{CommandError, Failure, refuse};
use crate::resp::{Args, Protocol, Reply};
use crate::state::apply::{Apply, Effects, State};
use crate::state::budget::{BYTES_PER_WORK_UNIT, Budget, ROW_WORK, Store};
use crate::state::overlay::{Layered, Overlay};
use crate::state::reader::{Reader, Source};

/// The rows that the budget of a request pays for.
const ROWS: usize = 128;
/// The length of a long argument, element or key.
const LONG_LEN: usize = 60_000;
/// The number of arguments in a repetitive request.
const MANY: usize = 600;

/// Creates the data. A name starts with the type of its value.
const DATA: &[&str] = &[
    "set string <60000*a>",
    "set <60000*a> 1",
    "set medium <3000*a>",
    "set number 1",
    "setrange chunked 1 <200000*a>",
    "setbit sparse 2000000000 1",
    "pfadd sketch <for i in 0..3000: ${i}>",
    "hset hash <for i in 0..1000: ${i} value>",
    "hset hash-long <60000*a> <60000*a> field <60000*a>",
    "rpush list <for i in 0..1000: x ${i}>",
    "rpush list-long <60000*a>",
    "sadd set <for i in 0..1000: ${i}>",
    "sadd set-long <60000*a>",
    "sadd set-packed <200*a> <200*b>",
    "zadd zset <for i in 0..1000: ${i} ${i}>",
    "zadd zset-long 0 <60000*a>",
    "zadd zset-packed 0 <100*a> 1 <100*b>",
];

/// The first argument that is no key, and all later ones. `long` stands for a long string.
const WORDS: [[&str; 2]; 9] = [
    ["0", "-1"],
    ["1", "1"],
    ["1", "9223372036854775807"],
    ["9223372036854775807", "0"],
    ["-30000000", "0"],
    ["500000000", "1"],
    ["-inf", "+inf"],
    ["-", "+"],
    ["long", "long"],
];

/// The allocations of one thread.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    count: usize,
    held: isize,
    peak: isize,
}

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(Usage { count: 0, held: 0, peak: 0 }) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count_allocation(count: usize, change: isize) {
    let before = USAGE.get();
    let held = before.held + change;
    USAGE.set(Usage { count: before.count + count, held, peak: before.peak.max(held) });
}

#[expect(unsafe_code, reason = "there is no other way to count allocations")]
// SAFETY: Each method passes its arguments on to the system's allocator, and allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation(1, layout.size().cast_signed());
        // SAFETY: The caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count_allocation(0, -layout.size().cast_signed());
        // SAFETY: As above.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_allocation(1, size.cast_signed() - layout.size().cast_signed());
        // SAFETY: As above.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Calls `action`, and returns the most bytes that it has had allocated.
pub(super) fn peak_of(action: impl FnOnce()) -> usize {
    USAGE.set(Usage::default());
    action();
    USAGE.get().peak.cast_unsigned()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    Stopped,
    /// The arguments or the type of a key did not suit the command.
    Rejected,
}

/// Executes requests on the same data, and undoes each.
struct Target {
    fixture: Fixture,
    state: State,
    _subscriber: Subscriber,
    /// The commands that have accepted a request.
    reached: BTreeSet<&'static str>,
    failures: Vec<String>,
}

impl Target {
    fn new() -> Self {
        let mut fixture = Fixture::default();
        let mut run = |line: &str| assert!(!fixture.run(line).starts_with('-'), "{line}");
        for line in DATA {
            run(line);
        }
        for number in 1..=1000 {
            run(&format!("xadd stream 1-{number} field value"));
            run(&format!("xadd stream-deleted 1-{number} field value"));
        }
        run("xgroup create stream group 0");
        run("xreadgroup group group reader streams stream >");
        run("xdel stream-deleted <for i in 2..1000: 1-${i}>");

        let mut subscriber = Subscriber::new(fixture.shared.broker.clone(), 1);
        subscriber.subscribe(Topic::Channel, &[b'a'; 4000]);
        subscriber.subscribe(Topic::Pattern, expand("*<30*a>b*").as_bytes());

        let state = fixture.shared.load(fixture.shared.published.counters());
        Self { fixture, state, _subscriber: subscriber, reached: BTreeSet::new(), failures: vec![] }
    }

    /// Executes a request, and notes a failure if it uses more than its budget has paid for.
    fn attack(&mut self, request: &OwnedArgs) -> Outcome {
        let args = request.args();
        let command = table::find(args.at(0)).unwrap();
        let Fixture { map, shared, now_ms, .. } = &self.fixture;
        let header = EntryHeader { time_ms: *now_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let (mut overlay, mut effects) = (Overlay::default(), Effects::default());
        let changes = Layered { overlay: &mut overlay, base: map };
        let budget = Budget::with_work_max(ROWS * ROW_WORK);
        let mut apply = Apply::new(changes, &mut self.state, &mut effects, None, &header, budget);
        apply.broker = Some(&shared.broker);

        let mut out = Vec::new();
        let mut result = None;
        let mut written = 0;
        map.visited.set(0);
        USAGE.set(Usage::default());
        let _ = apply.atomically(&mut Reply::new(&mut out, Protocol::Resp2), |apply, reply| {
            result = Some(execute(command, apply, args, reply));
            written = apply.changes.overlay.round_len();
            refuse("undone")
        });

        // A scan is charged after a few hundred tombstones, and a vector can double its capacity.
        let Usage { count, peak, .. } = USAGE.get();
        let rows_max = 4 * ROWS;
        let held = apply.budget().release_bytes() + written + out.capacity() + request.size();
        let paid_for = ROWS * ROW_WORK * BYTES_PER_WORK_UNIT + request.size();
        let measures = [
            ("rows", map.visited.get(), rows_max),
            ("allocations", count, 16 * rows_max + 2 * args.len()),
            ("uncounted bytes", peak.cast_unsigned(), 3 * held + 4 * LONG_LEN),
            ("bytes", peak.cast_unsigned(), 4 * paid_for),
        ];
        for (unit, used, allowed) in measures.into_iter().filter(|(_, used, max)| used > max) {
            self.failures.push(format!("{}: {used} {unit} instead of {allowed}", shown(args)));
        }

        let outcome = match result.unwrap_or_else(|| panic!("{} panicked", shown(args))) {
            Ok(()) => Outcome::Done,
            Err(Failure::Refused(CommandError::NotBrief | CommandError::OverBudget { .. })) => {
                Outcome::Stopped
            }
            Err(Failure::Refused(_)) => return Outcome::Rejected,
            Err(Failure::Store(error)) => panic!("{}: {error}", shown(args)),
        };
        self.reached.insert(command.name);
        outcome
    }
}

/// Like [`Command::execute`], but keeps the writes of a command that fails, to measure them.
fn execute(
    command: &Command,
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Failure> {
    command.check_shape(args)?;
    match command.handler {
        Handler::Write { check, apply: handler } => {
            check(args)?;
            handler(apply, args, reply)
        }
        // As on a connection, a read sees the store without the overlay.
        Handler::Read(handler) => {
            let (source, database) =
                (Source::View(apply.changes.base), *apply.state.databases.get(0));
            let mut scratch = Vec::new();
            let reader = Reader::new(source, database, apply.time_ms, 0, &mut scratch);
            reader.within(apply.budget()).execute(handler, args, reply)
        }
        Handler::Server => command.execute(apply, args, reply),
    }
}

fn shown(args: Args<'_>) -> String {
    let words =
        args.from(0).take(8).map(|word| String::from_utf8_lossy(&word[..word.len().min(20)]));
    format!("{} ({} words)", words.collect::<Vec<_>>().join(" "), args.len())
}

/// Returns the keys whose type suits a command.
fn keys_for(command: &Command) -> &'static [&'static str] {
    match command.group {
        "string" | "bitmap" => &["string", "chunked", "sparse"],
        "hyperloglog" => &["sketch"],
        "hash" => &["hash", "hash-long"],
        "list" => &["list", "list-long"],
        "set" => &["set", "set-long", "set-packed"],
        "sorted-set" | "geo" => &["zset", "zset-long"],
        "stream" => &["stream"],
        _ => &["string", "list", "zset"],
    }
}

/// Returns a request of `len` words that has `key` wherever the table has a key.
fn derive(command: &Command, len: usize, key: &str, [first, later]: [&str; 2]) -> OwnedArgs {
    let long = "a".repeat(if len < MANY { LONG_LEN } else { LONG_LEN / MANY });
    let (first_key, last_key, step) = command.keys.fixed;
    let last_key = if last_key < 0 { len as i32 + last_key } else { last_key };

    let mut others = std::iter::once(first).chain(std::iter::repeat(later));
    let words = (1..len as i32).map(|at| {
        let is_key = (first_key..=last_key).contains(&at) && (at - first_key) % step == 0;
        if is_key { key } else { others.next().filter(|word| *word != "long").unwrap_or(&long) }
    });
    let words: Vec<_> = [command.name].into_iter().chain(words).map(str::as_bytes).collect();
    OwnedArgs::new(words)
}

fn attack_with_derived_requests(target: &mut Target, command: &Command) {
    let len = command.arity.unsigned_abs() as usize;
    let lengths = if command.arity < 0 { vec![len, len + 1, MANY, MANY + 1] } else { vec![len] };
    for (len, key) in lengths.iter().flat_map(|len| keys_for(command).iter().map(|key| (*len, key)))
    {
        // The number of the arguments is what matters in a long request.
        let words = if len < MANY { &WORDS[..] } else { &[WORDS[1], WORDS[8]] };
        for words in words {
            target.attack(&derive(command, len, key, *words));
        }
    }
}

fn attack_with_listed_requests(target: &mut Target) {
    let dumped = target.fixture.call(&["dump", "set"]);
    let start = dumped.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let payload = &dumped[start..dumped.len() - 2];

    for step in parse(include_str!("hostile.txt")).iter().flat_map(|test| &test.steps) {
        let line = expand(&step.command);
        let words =
            line.split(' ').map(|word| if word == "PAYLOAD" { payload } else { word.as_bytes() });
        let outcome = target.attack(&OwnedArgs::new(words));
        let is_expected = match step.expected {
            Some(_) => outcome == Outcome::Stopped,
            None => outcome != Outcome::Rejected,
        };
        if !is_expected {
            target.failures.push(format!("{}: {outcome:?}", step.command));
        }
    }
}

#[test]
fn no_command_uses_more_than_its_budget_pays_for() {
    let mut target = Target::new();
    let commands = table::COMMANDS.iter().filter(|one| !matches!(one.handler, Handler::Server));
    for command in commands.clone() {
        attack_with_derived_requests(&mut target, command);
    }
    attack_with_listed_requests(&mut target);

    let Target { reached, mut failures, .. } = target;
    let missed = commands.filter(|command| !reached.contains(command.name));
    failures.extend(missed.map(|command| format!("{} needs a line in hostile.txt", command.name)));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
