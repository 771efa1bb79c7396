//! An executor and a state machine on top of an in-memory map.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use strandline_engine::{
    Batch, Changes, Direction, Entry, EntryHeader, EntryKind, Index, KeyspaceId, OpKind, Pair,
    Range, Read, Result, ScanItem, Value,
};
use strandline_replication::group::{Executor, Machine, NodeId, ReplyBuffer, Work, round_entry};

use crate::commands::{Handler, table};
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::{DATA, EXPIRY};
use crate::error::Failure;
use crate::executor::expiry::{OPCODE_RECLAIM_ELEMENTS, OPCODE_RECLAIM_KEYS, first_flushed_key};
use crate::executor::machine::{RedisMachine, Shared};
use crate::executor::{OPCODE_COMMAND, OPCODE_TRANSACTION, RedisExecutor, Transaction};
use crate::request::{self as requests, Envelope};
use crate::resp::{Args, Limits, Parsed, Parser, Protocol, Reply};
use crate::state::random::Random;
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
        let key = |bound: &Bound<Vec<u8>>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => Some((keyspace, key.clone())),
            Bound::Unbounded => None,
        };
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

/// Calls `action` with the arguments of an inline request.
pub(crate) fn with_args<T>(line: &str, action: impl FnOnce(Args<'_>) -> T) -> T {
    let mut parser = Parser::new();
    let bytes = format!("{line}\n").into_bytes();
    let parsed = parser.parse(&bytes, &Limits::AFTER_AUTH).unwrap();
    assert_eq!(parsed, Parsed::Request(bytes.len()), "{line}");
    action(parser.args(&bytes))
}

/// Encodes a request as an array of bulk strings.
pub(crate) fn encode_request(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut request = Reply::new(&mut bytes, Protocol::Resp2);
    request.array(words.len());
    words.iter().for_each(|word| request.bulk(word.as_ref()));
    bytes
}

/// Returns replies with spaces for line ends.
pub(crate) fn flatten(replies: &[u8]) -> String {
    String::from_utf8_lossy(replies).trim_end().replace("\r\n", " ")
}

/// Encodes a request to the executor for database 0.
pub(crate) fn request<const N: usize>(opcode: u16, ticket: u64, arguments: [&[u8]; N]) -> Vec<u8> {
    encode_for_executor(opcode, ticket, arguments.into_iter())
}

fn encode_for_executor<'a>(
    opcode: u16,
    ticket: u64,
    arguments: impl Iterator<Item = &'a [u8]> + Clone,
) -> Vec<u8> {
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    let mut bytes = Vec::new();
    requests::encode(
        &mut bytes,
        &header,
        Envelope { ticket, ..Envelope::internal(opcode) },
        arguments,
    );
    bytes
}

/// Encodes the request for a command, which may block if `ticket` is not 0.
pub(crate) fn command_request(ticket: u64, line: &str) -> Vec<u8> {
    with_args(line, |args| {
        encode_for_executor(OPCODE_COMMAND, ticket, [&[][..]].into_iter().chain(args.from(0)))
    })
}

/// Encodes the request for a transaction, which has a watch if `ticket` is not 0.
pub(crate) fn transaction_request(ticket: u64, lines: &[&str]) -> Vec<u8> {
    let mut transaction = Transaction::default();
    lines.iter().for_each(|line| transaction.push(line.split(' ').map(str::as_bytes)));
    encode_for_executor(
        OPCODE_TRANSACTION,
        ticket,
        [&[][..]].into_iter().chain(transaction.arguments()),
    )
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
        let reply = fixture.run(line);
        assert_eq!(reply.trim_end().replace("\r\n", " "), *expected, "{line}");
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
    serial: u64,
    random: Random,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with(Shared::default())
    }

    pub(crate) fn with(shared: Shared) -> Self {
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

    /// Returns a fixture with the same data.
    pub(crate) fn duplicate(&self) -> Self {
        let mut copy = Self { map: self.map.clone(), last_index: self.last_index, ..Self::new() };
        copy.machine.restore(&self.machine.state()).unwrap();
        copy
    }

    /// Executes an inline request and returns the reply.
    pub(crate) fn run(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&with_args(line, |args| self.execute(args))).into_owned()
    }

    /// Executes a request with binary or long arguments and returns the reply.
    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut parser = Parser::new();
        let bytes = encode_request(words);
        assert_eq!(
            parser.parse(&bytes, &Limits::AFTER_AUTH).unwrap(),
            Parsed::Request(bytes.len())
        );
        self.execute(parser.args(&bytes))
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
                let database = self.database;
                let database = self.shared.directory.get(database);
                let mut scratch = Vec::new();
                let mut reader =
                    Reader::new(source, database, self.now_ms, self.random.bits(), &mut scratch)
                        .owning(self.shared.slots.ownership());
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
            seed: self.random.bits(),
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
        entries.iter().for_each(|entry| self.install(entry).unwrap());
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

    /// Runs a scan command and returns the next cursor and the strings.
    pub(crate) fn scan(&mut self, line: &str) -> (String, Vec<String>) {
        let reply = self.run(line);
        let mut lines = reply.lines().filter(|line| !line.starts_with(['*', '$']));
        let next = lines.next().unwrap().to_owned();
        (next, lines.map(str::to_owned).collect())
    }
}
