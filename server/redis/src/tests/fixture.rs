//! An executor and a state machine on top of an in-memory map.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_disk::random::Random;
use strandline_engine::{
    Batch, Changes, Direction, Entry, EntryHeader, EntryKind, Index, KeyspaceId, OpKind, Pair,
    Range, Read, Result, ScanItem, Value,
};
use strandline_replication::group::{
    Application, Executor, NodeId, ReplyBuffer, Work, round_entry,
};

use super::runner::expand;
use crate::clients::OwnedArgs;
use crate::commands::{Handler, table};
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::{DATA, EXPIRY};
use crate::error::Failure;
use crate::executor::expiry::{
    OPCODE_RECLAIM_ELEMENTS, OPCODE_RECLAIM_KEYS, OPCODE_SWEEP, first_flushed_key,
};
use crate::executor::machine::{RedisMachine, Shared};
use crate::executor::{
    OPCODE_COMMAND, OPCODE_RELEASE, OPCODE_TRANSACTION, OPCODE_WATCH, RedisExecutor, Transaction,
};
use crate::request::{self as requests, Envelope, Receipt};
use crate::resp::{Args, Limits, Parsed, Parser, Protocol, Reply};
use crate::state::budget::{Budget, SLICE_KEYS_MAX};
use crate::state::kill_switch::KillSwitch;
use crate::state::overlay::key_of;
use crate::state::reader::{Reader, Source};

/// The rows of all keyspaces. Like the engine before compaction, it keeps a tombstone for every
/// deleted row.
#[derive(Clone, Default)]
pub(crate) struct Map {
    rows: BTreeMap<(KeyspaceId, Vec<u8>), Option<Value>>,
    /// The number of lookups, plus the rows and tombstones that scans have visited.
    pub(crate) visited: Cell<usize>,
}

impl Read for Map {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.visited.set(self.visited.get() + 1);
        Ok(self.rows.get(&(keyspace, key.to_vec())).cloned().flatten())
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        let rows = self.visit(keyspace, range);
        Box::new(rows.filter_map(|(key, value)| Some(Ok((key.clone(), value?.clone())))))
    }

    fn range_bounded<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
        skip_limit: usize,
    ) -> Box<dyn Iterator<Item = Result<ScanItem>> + 'a> {
        let mut rows = self.visit(keyspace, range);
        let mut skipped = 0;
        Box::new(std::iter::from_fn(move || {
            while skipped <= skip_limit {
                match rows.next()? {
                    (key, Some(value)) => {
                        return Some(Ok(ScanItem::Pair((key.clone(), value.clone()))));
                    }
                    (key, None) if skipped == skip_limit => {
                        skipped += 1;
                        return Some(Ok(ScanItem::Paused { resume_at: key.clone() }));
                    }
                    (_, None) => skipped += 1,
                }
            }
            None
        }))
    }
}

impl Map {
    pub(crate) fn write(&mut self, keyspace: KeyspaceId, key: &[u8], value: Option<&[u8]>) {
        self.rows.insert((keyspace, key.to_vec()), value.map(|value| value.to_vec().into()));
    }

    pub(crate) fn delete_range(&mut self, keyspace: KeyspaceId, range: &Range) {
        self.rows.retain(|(own, key), _| *own != keyspace || !range.contains(key));
    }

    /// Returns the rows and tombstones in a range, and counts them as visited.
    fn visit(
        &self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> impl Iterator<Item = (&Vec<u8>, Option<&Value>)> {
        let key = |bound| key_of(bound).map(|key| (keyspace, key.to_vec()));
        let start = key(&range.start).unwrap_or((keyspace, Vec::new()));
        let end = key(&range.end).unwrap_or((KeyspaceId(keyspace.0 + 1), Vec::new()));
        let is_forward = range.direction == Direction::Forward;
        let mut rows = self.rows.range(start.clone()..=end.max(start));
        std::iter::from_fn(move || if is_forward { rows.next() } else { rows.next_back() })
            .map(|((_, key), value)| (key, value.as_ref()))
            .filter(move |(key, _)| range.contains(key))
            .inspect(|_| self.visited.set(self.visited.get() + 1))
    }
}

/// Calls `action` with the arguments of a line, which may have the quotes of an inline request.
pub(crate) fn with_args<T>(line: &str, action: impl FnOnce(Args<'_>) -> T) -> T {
    if !line.contains('\'') {
        return action(OwnedArgs::new(line.split(' ').map(str::as_bytes)).args());
    }
    let mut parser = Parser::new();
    let bytes = format!("{line}\n").into_bytes();
    let parsed = parser.parse(&bytes, &Limits::AFTER_AUTH).unwrap();
    assert_eq!(parsed, Parsed::Request(bytes.len()), "{line}");
    action(parser.args(&bytes))
}

/// Returns replies with spaces for line ends.
pub(crate) fn flatten(replies: &[u8]) -> String {
    String::from_utf8_lossy(replies).trim_end().replace("\r\n", " ")
}

/// Encodes a request to the executor for database 0. It is a command or one of the following, of
/// which the number is a ticket:
///
/// - `block 1 command`: a command that may block
/// - `watch 1 key` and `watch-also 1 key`
/// - `multi 1 command, command ...`: a transaction, with 0 if it has no watch
/// - `release 1`
pub(crate) fn request(line: &str) -> Vec<u8> {
    fn words(text: &str) -> impl Iterator<Item = &[u8]> {
        text.split(' ').map(str::as_bytes)
    }

    let mut parts = line.splitn(3, ' ');
    let [kind, number, rest] = std::array::from_fn(|_| parts.next().unwrap_or_default());
    let ticket = || number.parse().unwrap();
    let no_user = [&b""[..]].into_iter();
    let mut transaction = Transaction::default();
    let (opcode, ticket, arguments): (_, _, Vec<&[u8]>) = match kind {
        "block" => (OPCODE_COMMAND, ticket(), no_user.chain(words(rest)).collect()),
        "watch" => (OPCODE_WATCH, ticket(), vec![&[1], rest.as_bytes()]),
        "watch-also" => (OPCODE_WATCH, ticket(), vec![&[0], rest.as_bytes()]),
        "multi" => {
            for command in rest.split(", ") {
                transaction.push(words(command));
            }
            (OPCODE_TRANSACTION, ticket(), no_user.chain(transaction.arguments()).collect())
        }
        "release" => (OPCODE_RELEASE, ticket(), Vec::new()),
        _ => (OPCODE_COMMAND, 0, no_user.chain(words(line)).collect()),
    };

    let mut bytes = requests::internal(opcode, &arguments, 0);
    requests::set_ticket(&mut bytes, ticket);
    bytes
}

/// Returns the first attempt at a [`request`] with a receipt, and its repetition.
pub(crate) fn copies(id: u64, sent_ms: u64, line: &str) -> [Vec<u8>; 2] {
    let plain = request(line);
    let command = Entry::decode(Index(0), &plain).unwrap().command;
    let mut spans = Vec::new();
    let envelope = requests::decode(command, &mut spans).unwrap();

    [false, true].map(|is_repeated| {
        let envelope = Envelope { receipt: Some(Receipt { id, sent_ms }), is_repeated, ..envelope };
        let header = EntryHeader::of_kind(EntryKind::COMMAND);
        let mut bytes = Vec::new();
        requests::encode(&mut bytes, &header, envelope, Args::new(command, &spans).from(1));
        bytes
    })
}

/// Runs one round on `base`, and returns its replies and its entries.
pub(crate) fn run_round(
    executor: &mut RedisExecutor,
    (shared, base): (&Shared, &dyn Read),
    serial: u64,
    work: Work<'_>,
    protocol: Protocol,
) -> (Vec<u8>, Vec<Vec<u8>>) {
    let mut bytes = Vec::new();
    let mut header = round_entry(work.time_ms);
    // The group, and not the machine, reads the part between the header and the command.
    header.truncate(strandline_engine::ENTRY_HEADER_LEN);
    executor.begin(base, shared.published.counters(), serial, work.time_ms).unwrap();
    executor
        .work([base; 2], work, ReplyBuffer { bytes: &mut bytes, format: protocol.format() })
        .unwrap();

    let mut entries = Vec::new();
    let mut entry = header.clone();
    while executor.write_part(&mut entry) {
        entries.push(std::mem::replace(&mut entry, header.clone()));
    }
    entries.extend(executor.end_round(&mut entry).then_some(entry));
    (bytes, entries)
}

/// Runs each line and compares its reply, in which line ends are written as spaces.
#[track_caller]
pub(crate) fn check(fixture: &mut Fixture, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        assert_eq!(flatten(fixture.run(line).as_bytes()), *expected, "{line}");
    }
}

/// Executes commands the way the server does, and installs each round at once.
pub(crate) struct Fixture {
    pub(crate) map: Map,
    pub(crate) machine: RedisMachine,
    pub(crate) executor: RedisExecutor,
    pub(crate) shared: Arc<Shared>,
    /// The node from which the next requests come.
    pub(crate) origin: Option<NodeId>,
    /// The clock, which moves only when a test changes it.
    pub(crate) now_ms: u64,
    pub(crate) database: usize,
    pub(crate) protocol: Protocol,
    /// The events of the last write, each as `name key`.
    pub(crate) events: Vec<String>,
    /// The bytes of the keys and values that have been written.
    pub(crate) written: usize,
    /// Whether the server would repeat the last read in the executor.
    pub(crate) needs_upkeep: bool,
    /// The number of entries so far.
    pub(crate) last_index: u64,
    /// The source of the seeds of the requests.
    pub(crate) random: Random,
    serial: u64,
}

impl Default for Fixture {
    fn default() -> Self {
        Self::of(Shared::default())
    }
}

impl Fixture {
    pub(crate) fn of(shared: Shared) -> Self {
        let shared = Arc::new(shared);
        shared.cache.set_len_max(1 << 20);
        Self {
            map: Map::default(),
            machine: RedisMachine::new(shared.clone()),
            executor: RedisExecutor::new(shared.clone()),
            shared,
            origin: None,
            serial: 0,
            now_ms: 1_700_000_000_000,
            database: 0,
            protocol: Protocol::Resp2,
            events: Vec::new(),
            written: 0,
            needs_upkeep: false,
            last_index: 0,
            random: Random::new(0),
        }
    }

    /// Returns a fixture with the same data and time.
    pub(crate) fn duplicate(&self) -> Self {
        let Self { last_index, now_ms, .. } = *self;
        let mut copy = Self { map: self.map.clone(), last_index, now_ms, ..Self::default() };
        copy.machine.restore(&self.machine.state()).unwrap();
        copy
    }

    /// Executes a line, after [expanding](expand) it, and returns the reply.
    pub(crate) fn run(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&with_args(&expand(line), |args| self.execute(args))).into_owned()
    }

    /// Runs a line and returns its flat reply, the rows visited and the bytes written.
    pub(crate) fn cost(&mut self, line: &str) -> (String, usize, usize) {
        self.map.visited.set(0);
        self.written = 0;
        (flatten(self.run(line).as_bytes()), self.map.visited.get(), self.written)
    }

    /// Executes a request with binary arguments and returns the reply.
    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<u8> {
        self.execute(OwnedArgs::new(words.iter().map(AsRef::as_ref)).args())
    }

    fn execute(&mut self, args: Args<'_>) -> Vec<u8> {
        let command = table::find(args.at(0)).unwrap();
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, self.protocol);
        self.events.clear();
        let result = match (command.check_shape(args), command.handler) {
            (Err(error), _) => Err(error.into()),
            (_, Handler::Server) => panic!("{} needs a server", command.name),
            (_, Handler::Read(handler)) => {
                let source = Source::View(&self.map);
                let database = self.shared.directory.get(self.database);
                let mut scratch = Vec::new();
                let budget = Budget::stopped_by(&KillSwitch::default());
                let mut reader = Reader::new(
                    source,
                    database,
                    self.now_ms,
                    self.random.next_u64(),
                    &mut scratch,
                )
                .owning(self.shared.slots.ownership())
                .within(&budget);
                reader.block_keys = self.shared.directory.block_keys();
                let result = reader.execute(handler, args, &mut reply);
                self.needs_upkeep = reader.needs_upkeep();
                result
            }
            (_, Handler::Write { check, .. }) => match check(args) {
                Ok(()) => {
                    return self.propose(OPCODE_COMMAND, [&[][..]].into_iter().chain(args.from(0)));
                }
                Err(error) => Err(error.into()),
            },
        };
        match result {
            Ok(()) => {}
            Err(Failure::Refused(error)) => reply.error(&error.to_string()),
            Err(Failure::Store(error)) => panic!("{error}"),
        }
        out
    }

    /// Executes a request and returns its reply.
    pub(crate) fn propose<'a>(
        &mut self,
        opcode: u16,
        arguments: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Vec<u8> {
        let header = EntryHeader {
            database: u16::try_from(self.database).unwrap(),
            time_ms: self.now_ms,
            seed: self.random.next_u64(),
            ..EntryHeader::of_kind(EntryKind::COMMAND)
        };
        let mut payload = Vec::new();
        requests::encode(&mut payload, &header, Envelope::internal(opcode), arguments);
        self.submit(&[payload])
    }

    /// Runs a round with these requests, installs it and returns the replies.
    pub(crate) fn submit(&mut self, requests: &[Vec<u8>]) -> Vec<u8> {
        let (replies, entries) = self.round(requests);
        self.events.clear();
        for entry in &entries {
            self.install(entry).unwrap();
        }
        replies
    }

    /// Runs a round without installing it.
    pub(crate) fn round(&mut self, requests: &[Vec<u8>]) -> (Vec<u8>, Vec<Vec<u8>>) {
        self.serial += 1;
        let work = Work { requests, origin: self.origin, time_ms: self.now_ms, must_wait: true };
        run_round(&mut self.executor, (&self.shared, &self.map), self.serial, work, self.protocol)
    }

    /// Installs the entry of a round.
    pub(crate) fn install(&mut self, payload: &[u8]) -> Result<()> {
        let index = Index(self.last_index + 1);
        let mut batch = Batch::new();
        let mut changes = Changes::new(&self.map, &mut batch);
        let reply = ReplyBuffer { bytes: &mut Vec::new(), format: 0 };
        self.machine.apply(&Entry::decode(index, payload)?, &mut changes, reply)?;
        self.last_index = index.0;
        for op in batch.ops() {
            let value = if let OpKind::Put(value) = op.kind { Some(value) } else { None };
            self.written += op.key.len() + value.map_or(0, <[u8]>::len);
            match op.kind {
                OpKind::DeleteRange { end } => {
                    self.map.delete_range(op.keyspace, &Range::half_open(op.key, end));
                }
                _ => self.map.write(op.keyspace, op.key, value),
            }
        }

        let events = self.machine.pending_events().iter();
        self.events =
            events.map(|event| format!("{} {}", event.name, event.key.escape_ascii())).collect();
        self.machine.published(index);
        Ok(())
    }

    /// Runs one slice of active expiry.
    pub(crate) fn sweep(&mut self) {
        self.propose(OPCODE_SWEEP, [&[][..]].into_iter());
    }

    /// Reclaims all garbage, checks that each slice is small, and returns the bytes written.
    pub(crate) fn reclaim_all(&mut self) -> usize {
        let mut total = 0;
        self.written = 0;
        while self.reclaim() {
            assert!(self.written < 64 * SLICE_KEYS_MAX, "a slice of {} bytes", self.written);
            total += std::mem::take(&mut self.written);
        }
        total
    }

    /// Deletes one slice of flushed keys or discarded elements. Returns false if there are none.
    pub(crate) fn reclaim(&mut self) -> bool {
        let epochs: Vec<_> =
            (0..DATABASE_COUNT).map(|number| self.shared.directory.get(number).epoch).collect();
        match first_flushed_key(&self.map, &epochs, &[]).unwrap() {
            Some(from) => self.propose(OPCODE_RECLAIM_KEYS, [&from[..]].into_iter()),
            None if self.shared.directory.garbage() == 0 => return false,
            None => self.propose(OPCODE_RECLAIM_ELEMENTS, [].into_iter()),
        };
        true
    }

    /// Returns the number of live rows in a keyspace.
    pub(crate) fn rows(&self, keyspace: KeyspaceId) -> usize {
        self.map.range(keyspace, Range::all()).count()
    }

    /// Returns the numbers of head rows and of expiry rows, in all epochs.
    pub(crate) fn stored(&self) -> (usize, usize) {
        (self.rows(DATA), self.rows(EXPIRY))
    }

    /// Runs a whole scan with this `COUNT`, and returns the strings of each page. `after_page` gets
    /// the number of each page, including the last.
    pub(crate) fn scan(
        &mut self,
        command: &str,
        count: usize,
        mut after_page: impl FnMut(&mut Self, usize),
    ) -> Vec<Vec<String>> {
        let mut cursor = "0".to_owned();
        let mut pages = Vec::new();
        while pages.is_empty() || cursor != "0" {
            self.map.visited.set(0);
            let reply = self.run(&format!("{command} {cursor} count {count}"));
            let mut lines = reply.lines().filter(|line| !line.starts_with(['*', '$']));
            cursor = lines.next().unwrap().to_owned();
            after_page(self, pages.len());
            pages.push(lines.map(str::to_owned).collect());
        }
        pages
    }
}
