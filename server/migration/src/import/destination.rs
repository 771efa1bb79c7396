//! Writes to and reads from the server that receives the import, which may be sharded. The
//! comparison reads a running source in the same way.
//!
//! Writes are collected into batches, called *waves*. Within a wave, all commands for one hash
//! slot, or all commands if the server is not sharded, form one transaction. A refused or
//! redirected transaction can then be sent again without reordering the writes to any key. The
//! [`Router`] does that, and uses [`Receipts`] so that commands such as `INCR` run exactly once.
//!
//! A Strandline database that is not sharded can *spread* the keys with certain prefixes over
//! several groups. Those keys have slots too, but any node accepts commands for them. The set of
//! prefixes can change during an import, so the [`Division`] of keys into slots is read again from
//! time to time and after a `CROSSSLOT` error.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_client::{Connection, Reply};
use strandline_engine::VALUE_LEN_MAX;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_redis::encoding::key::{
    CURSOR_MAX, USER_KEY_LEN_MAX, cursor_of_slot, slot_of_cursor,
};
use strandline_redis::encoding::slot::{SLOT_COUNT, slot_of};
use strandline_redis::executor::postponed::{LEASES_MS, MARKER};
use strandline_redis::rdb::{Family, Record};
use strandline_redis::resp::parse_unsigned;
use strandline_redis::types::STRING_LEN_MAX;
use strandline_replication::cluster::SlotSet;

use super::division::Division;
use super::receipts::{PREFIX_LEN, Receipts, is_idempotent};
use super::router::{Repeat, Request, Route, Router, field_of};
use super::source::{Endpoint, Part};
use super::{now_ms, pieces, refused};

/// A wave is sent when its commands write about this many bytes.
pub(super) const WAVE_LEN: usize = 1 << 20;
/// The bytes that are counted for each argument, in addition to its length.
const ARGUMENT_OVERHEAD: usize = 64;
/// Writes are preceded by a look at the marker if the last one is this old.
pub(super) const MARKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The rules for prefixes are read again after this long, which is early in a trial.
const RULES_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of keys that each `SCAN` asks for.
pub(super) const SCAN_COUNT: &[u8] = b"500";

/// The name and the arguments of a command.
pub(super) type Command = Vec<Vec<u8>>;

pub(super) fn command(arguments: &[&[u8]]) -> Command {
    arguments.iter().map(|argument| argument.to_vec()).collect()
}

/// Whether `command` has `word` at position `at`, in any letter case.
pub(super) fn has_word(command: &Command, at: usize, word: &str) -> bool {
    command.get(at).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()))
}

/// Returns the bytes that a command counts for in a wave.
pub(super) fn len_of(command: &Command) -> usize {
    command.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD).sum()
}

/// The key that tells a later import that this one is [unfinished](super::resume).
#[derive(Clone)]
struct Marker {
    key: Vec<u8>,
    value: Vec<u8>,
    /// Whether its expiry time is the import's [lease](strandline_redis::executor::postponed).
    has_lease: bool,
    checked: Instant,
}

/// The position of a scan of all databases.
#[derive(Clone)]
pub(super) struct Scan {
    /// The databases and nodes that are left. The last one is being scanned.
    parts: Vec<(u64, String)>,
    cursor: u64,
}

pub(crate) struct Destination {
    router: Router,
    /// The text of `INFO`, or nothing if the server refuses that.
    info: String,
    division: Division,
    /// When `division` was read.
    divided: Instant,
    database: u64,
    wave: BTreeMap<u16, Vec<Command>>,
    wave_len: usize,
    receipts: Receipts,
    marker: Option<Marker>,
}

impl Destination {
    pub(super) fn connect(seed: &Endpoint) -> Result<Destination> {
        let mut router = Router::new(seed);
        let info = text_of(
            &router
                .with_connection(&seed.to_string(), 0, |connection| connection.ask(&[b"INFO"]))?,
        );
        let division = Division::of(&info);

        Ok(Destination {
            router,
            info,
            division,
            divided: Instant::now(),
            database: 0,
            wave: BTreeMap::new(),
            wave_len: 0,
            receipts: Receipts::new(),
            marker: None,
        })
    }

    /// Replaces broken connections from now on, and turns to another node if one fails.
    pub(super) fn enable_failover(&mut self) -> Result<()> {
        let members = match self.members() {
            // The import then waits for the node that it knows.
            Err(Error::Refused { .. }) => BTreeSet::new(),
            members => members?,
        };
        self.router.enable_failover(&self.info, members);
        Ok(())
    }

    pub(super) fn address(&self) -> String {
        self.router.seed().to_string()
    }

    fn is_sharded(&self) -> bool {
        self.division.is_sharded()
    }

    pub(super) fn is_divided(&self) -> bool {
        self.division.is_divided()
    }

    /// Reads the rules for prefixes again, and returns whether they have changed.
    fn read_rules(&mut self) -> Result<bool> {
        assert!(self.wave.is_empty(), "a wave is divided by one set of rules");
        self.divided = Instant::now();
        if self.is_sharded() || self.field("cluster_id").is_none() {
            return Ok(false);
        }

        let division = Division::of(&text_of(&self.ask_any(&[b"INFO", b"cluster"])?));
        let has_changed = division != self.division;
        if has_changed {
            self.division = division;
            self.receipts.retire();
        }
        Ok(has_changed)
    }

    /// Connects to a source. Each primary of a Redis Cluster is a source of its own.
    pub(super) fn of_source(seed: &Endpoint) -> Result<Destination> {
        let mut source = Destination::connect(seed)?;
        if !source.is_strandline() {
            source.division = Division::Prefixes(Vec::new());
        }
        Ok(source)
    }

    pub(super) fn is_strandline(&self) -> bool {
        self.info.contains("strandline_version:")
    }

    /// Returns a field of `INFO`.
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        field_of(&self.info, name)
    }

    /// Returns the major and minor number in a field of `INFO`.
    fn version(&self, field: &str) -> Option<(u32, u32)> {
        let mut numbers = self.field(field)?.split('.').map(|number| number.parse().ok());
        numbers.next()?.zip(numbers.next()?)
    }

    /// Returns the family whose encodings the server restores.
    pub(crate) fn family(&self) -> Family {
        if self.version("valkey_version").is_some() { Family::Valkey } else { Family::Redis }
    }

    /// Whether the server is older than Redis 7.0, which added `PEXPIRETIME`.
    pub(super) fn is_old(&mut self) -> bool {
        matches!(self.probe("PEXPIRETIME k"), Ok(Reply::Error(text)) if text.contains("unknown"))
    }

    fn probe(&mut self, probe: &str) -> Result<Reply> {
        let words: Vec<&[u8]> = probe.split(' ').map(str::as_bytes).collect();
        let address = self.address();
        self.router.with_connection(&address, self.database, |connection| connection.ask(&words))
    }

    pub(super) fn has_field_expiry(&self) -> bool {
        self.version("valkey_version") >= Some((9, 0))
            || self.family() == Family::Redis && self.version("redis_version") >= Some((7, 4))
    }

    /// Checks that the server can restore the payloads of Redis 7.0, which are the oldest ones here.
    pub(super) fn check_version(&self) -> Result<()> {
        match self.version("redis_version") {
            Some((major @ ..7, minor)) => Err(refused(format!(
                "{} runs Redis {major}.{minor}, but the target must run Redis 7.0 or later",
                self.router.seed()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the nodes that together send all keys of a source.
    pub(super) fn parts(&mut self) -> Result<Vec<Part>> {
        let nodes = self.nodes()?;
        let is_strandline = self.is_strandline();
        if self.is_sharded() && self.router.routes().len() != usize::from(SLOT_COUNT) {
            let reason = format!("{} does not know a node for every slot", self.router.seed());
            return Err(Error::Resync { reason });
        }

        let part = |address: &String| {
            let slots = self.router.routes().iter().filter(|route| route.1 == address);
            let slots: SlotSet = slots.map(|(slot, _)| *slot).collect();
            let slots = slots.ranges().flat_map(|range| [*range.start(), *range.end()]).collect();
            Part { node: self.router.seed().at(address), slots, is_strandline }
        };
        Ok(nodes.iter().map(part).collect())
    }

    /// Returns the slots in which a Redis or Valkey can have keys. Outside a cluster, these are all.
    pub(super) fn replicated_slots(&mut self) -> Result<SlotSet> {
        if self.field("cluster_enabled") != Some("1") {
            return Ok(SlotSet::all());
        }

        let reply = text_of(&self.ask_any(&[b"CLUSTER", b"NODES"])?);
        own_slots(&reply).ok_or(Error::UnexpectedReply { command: "CLUSTER NODES", reply })
    }

    /// Returns the addresses of the nodes of a Strandline cluster. This node may be among them.
    pub(super) fn members(&mut self) -> Result<BTreeSet<String>> {
        if self.is_sharded() {
            return self.nodes();
        }
        if !self.is_strandline() || self.field("cluster_id").is_none() {
            return Ok(BTreeSet::new());
        }

        // Unlike `MEMBER LIST`, this names the TLS ports to a TLS client. Every master has the
        // same sentinels.
        let field = |map, name: &str| pieces::field(map, name.as_bytes()).map_or_default(text_of);
        let masters = self.ask_any(&[b"SENTINEL", b"MASTERS"])?;
        let name = masters.items().first().map(|master| field(master, "name")).unwrap_or_default();
        let others = self.ask_any(&[b"SENTINEL", b"SENTINELS", name.as_bytes()])?;
        let address = |other| format!("{}:{}", field(other, "ip"), field(other, "port"));
        Ok(others.items().iter().map(address).collect())
    }

    /// Checks that the user may run `probes`. An error about a key, such as `MOVED`, is ignored.
    pub(super) fn check_allowed(&mut self, probes: &[&str], advice: &str) -> Result<()> {
        let address = self.address();
        for probe in probes {
            if let Reply::Error(text) = self.probe(probe)?
                && (text.contains("to run") || text.contains("unknown"))
            {
                return Err(refused(format!(
                    "{address} replies to {probe} with: {text}; allow that command{advice}"
                )));
            }
        }
        Ok(())
    }

    /// Returns the addresses that together have all keys, and refreshes the routes.
    fn nodes(&mut self) -> Result<BTreeSet<String>> {
        if !self.is_sharded() {
            return Ok([self.address()].into());
        }
        for range in self.ask_any(&[b"CLUSTER", b"SLOTS"])?.items() {
            if let [Reply::Integer(first), Reply::Integer(last), owner, ..] = range.items()
                && let [host, Reply::Integer(port), ..] = owner.items()
            {
                let slots = (*first..=*last).map_while(|slot| u16::try_from(slot).ok());
                let address = format!("{}:{port}", text_of(host));
                for slot in slots {
                    self.router.set_route(slot, address.clone());
                }
            }
        }
        Ok(self.router.routes().values().cloned().collect())
    }

    /// Returns the numbers of the databases that have keys.
    pub(super) fn databases(&mut self) -> Result<BTreeSet<u64>> {
        if self.has_groups() {
            return Ok((self.count_selected()? > 0).then_some(0).into_iter().collect());
        }

        self.flush()?;
        self.read_rules()?;
        let mut databases = self.databases_of_all_groups()?;
        for node in self.nodes()? {
            // A node's counts can lag behind the leader's until it has served a read.
            self.ask_node(&node, &[b"DBSIZE"])?;
            databases.extend(databases_in(&self.ask_node(&node, &[b"INFO", b"keyspace"])?));
        }
        Ok(databases)
    }

    /// If prefixes are spread, returns the databases that have keys and that the user may select.
    /// `INFO` need not cover the groups on other nodes.
    fn databases_of_all_groups(&mut self) -> Result<BTreeSet<u64>> {
        let mut databases = BTreeSet::new();
        let count = if self.division.is_spread() { DATABASE_COUNT as u64 } else { 0 };
        for database in 0..count {
            let request = Request::single(Route::Slot(0), command(&[b"DBSIZE"]));
            let reply = match self.router.execute(database, &[request]) {
                Err(Error::Refused { reason }) if reason.contains("NOPERM") => continue,
                replies => successful("DBSIZE", replies?.remove(0).remove(0))?,
            };
            if matches!(reply, Reply::Integer(1..)) {
                databases.insert(database);
            }
        }
        Ok(databases)
    }

    /// Returns the number of keys in all databases.
    pub(super) fn count_keys(&mut self) -> Result<u64> {
        let mut count = 0;
        for database in self.databases()? {
            self.select(database)?;
            count += self.count_selected()?;
        }
        Ok(count)
    }

    fn count_selected(&mut self) -> Result<u64> {
        let counts = self.ask_everywhere(&[b"DBSIZE"], true)?;
        let count =
            |reply| if let Reply::Integer(count) = reply { count.unsigned_abs() } else { 0 };
        Ok(counts.into_iter().map(count).sum())
    }

    /// Checks that the destination can hold a key of the snapshot.
    pub(super) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        self.check_database(record.database)?;
        if record.database == 0 && *record.key == *MARKER.as_bytes() {
            return Err(refused(format!(
                "the source is the destination of an unfinished import; finish that, or delete the \
                 key {MARKER} in the source"
            )));
        }
        if record.value.has_field_times() {
            self.check_field_expiry(&record.key)?;
        }
        if !self.is_strandline() {
            return Ok(());
        }

        let len_max = if record.value.is_string() { STRING_LEN_MAX } else { VALUE_LEN_MAX };
        let problem = if record.key.len() > USER_KEY_LEN_MAX {
            format!("its name is longer than {USER_KEY_LEN_MAX} bytes")
        } else if record.len > len_max && record.longest_element() > len_max {
            format!("its value or one of its elements is longer than {len_max} bytes")
        } else {
            return Ok(());
        };
        let key = quote(&record.key);
        Err(refused(format!("cannot import key {key}: {problem}; change it in the source")))
    }

    /// Checks that the destination can hold a hash with expiring fields.
    pub(super) fn check_field_expiry(&self, key: &[u8]) -> Result<()> {
        if self.has_field_expiry() {
            return Ok(());
        }
        Err(refused(format!(
            "cannot copy key {}: it has fields with an expiry time, and {} is too old for those; \
             use Redis 7.4, Valkey 9 or later, or run HPERSIST in the source",
            quote(key),
            self.router.seed()
        )))
    }

    /// Returns the name under which a large value is built. It has the slot of `key`, and starts
    /// like it for the sake of the user's key patterns.
    pub(super) fn staging_name(&self, key: &[u8]) -> Vec<u8> {
        let start = &key[..key.len().min(PREFIX_LEN)];
        if !self.is_sharded() {
            return self.division.name_beside((self.database, key), start, ":strandline-import:0");
        }

        let slot = slot_of(key);
        (0_u64..)
            .map(|number| [start, format!(":strandline-import:{number}").as_bytes()].concat())
            .find(|name| slot_of(name) == slot)
            .expect("the numbers reach every slot")
    }

    /// Checks that the destination can execute a command, as far as that depends on its keys.
    pub(super) fn check_command(&self, database: u64, command: &Command) -> Result<()> {
        let keys = keys_of(command);
        let Some(first) = keys.first() else { return Ok(()) };
        self.check_database(database)?;

        let problem = if keys.iter().any(|key| key.len() > USER_KEY_LEN_MAX) {
            format!("a name is longer than {USER_KEY_LEN_MAX} bytes")
        } else if command.iter().any(|argument| argument.len() > VALUE_LEN_MAX) {
            format!("an argument is longer than {VALUE_LEN_MAX} bytes")
        } else if stride_of(command).is_none() && self.division.separates(database, &keys) {
            "its keys are in different slots".to_owned()
        } else {
            return Ok(());
        };
        Err(refused(format!(
            "nothing was written, because {} on key {} cannot be executed: {problem}; run \
             BGREWRITEAOF in the source, and import the new files",
            command[0].escape_ascii(),
            quote(first)
        )))
    }

    fn check_database(&self, database: u64) -> Result<()> {
        let last = if self.is_sharded() { 0 } else { DATABASE_COUNT as u64 - 1 };
        if database <= last {
            return Ok(());
        }
        Err(refused(format!(
            "the source uses database {database}, but the destination's last is {last}; move \
             those keys in the source"
        )))
    }

    /// Selects the database for later reads and writes.
    pub(super) fn select(&mut self, database: u64) -> Result<()> {
        if database != self.database {
            self.check_database(database)?;
            self.flush()?;
            self.database = database;
        }
        Ok(())
    }

    /// Queues a write. `extra_len` estimates the bytes that it writes beyond its arguments.
    pub(super) fn write(&mut self, command: Command, extra_len: usize) -> Result<()> {
        let len = len_of(&command);
        if self.wave_len + len + extra_len > WAVE_LEN {
            self.flush()?;
        }
        if self.wave.is_empty() && self.divided.elapsed() >= RULES_CHECK_INTERVAL {
            self.read_rules()?;
        }

        // This works while the prefix is only on trial. It must keep its place among all writes.
        let stride = stride_of(&command).unwrap_or(usize::MAX);
        let is_alone = self.division.is_spread()
            && stride == usize::MAX
            && self.division.separates(self.database, &keys_of(&command));
        if is_alone {
            self.flush()?;
        }

        self.wave_len += len + extra_len;
        if self.is_divided() && command.len() - 1 > stride {
            // The keys may be in different slots.
            for part in command[1..].chunks(stride) {
                let name: &[u8] = if stride == 1 { b"DEL" } else { b"SET" };
                let part = [&[name.to_vec()], part].concat();
                self.wave.entry(self.slot_for(&part)).or_default().push(part);
            }
        } else {
            self.wave.entry(self.slot_for(&command)).or_default().push(command);
        }
        if is_alone { self.flush() } else { Ok(()) }
    }

    /// Queues writes to one slot. They form one transaction if they fit into a wave.
    pub(super) fn write_together(&mut self, commands: Vec<Command>) -> Result<()> {
        if self.wave_len + commands.iter().map(len_of).sum::<usize>() > WAVE_LEN {
            self.flush()?;
        }
        for command in commands {
            self.write(command, 0)?;
        }
        Ok(())
    }

    /// Runs a command without keys, such as `FLUSHALL`, on every node, after all queued writes.
    pub(super) fn write_everywhere(&mut self, command: &Command) -> Result<()> {
        self.remove_receipts()?;
        let arguments: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let is = |at, word: &str| has_word(command, at, word);
        // A sharded server has one database, and explains that best itself.
        if self.is_sharded() && is(0, "swapdb") {
            return self.ask_any(&arguments).map(drop);
        }
        if is(0, "function") {
            let is_idempotent = (1..4).any(|at| is(at, "replace") || is(at, "flush"));
            return self.ask_everywhere(&arguments, is_idempotent).map(drop);
        }

        // The command would move or delete the marker.
        let marker = self.marker.clone();
        self.remove_marker()?;
        let result = self.ask_everywhere(&arguments, !is(0, "swapdb"));
        if let Some(Marker { key, value, has_lease, .. }) = marker {
            self.set_marker(&key, value, has_lease)?;
        }
        result.map(drop)
    }

    /// Runs a command without keys on every node or in every group, and returns the replies.
    fn ask_everywhere(&mut self, arguments: &[&[u8]], is_idempotent: bool) -> Result<Vec<Reply>> {
        let repeat = || if is_idempotent { Repeat::Always } else { Repeat::Never };
        let nodes = self.nodes()?;
        if !self.has_groups() {
            let ask = |node: &String| self.ask(self.route_to(node), arguments, repeat());
            return nodes.iter().map(ask).collect();
        }

        let mut replies = Vec::new();
        let mut remaining: SlotSet = self.router.routes().keys().copied().collect();
        loop {
            let Some(slot) = remaining.iter().next() else { return Ok(replies) };
            let (reply, slots) = self.ask_group(slot, arguments, repeat())?;
            remaining = remaining.difference(&slots);
            replies.push(reply);
        }
    }

    /// Whether this is a sharded Strandline. Its leaders and slots move by themselves, so a command
    /// that is sent to one node after another can miss some slots.
    fn has_groups(&self) -> bool {
        self.is_sharded() && self.is_strandline()
    }

    /// Runs a command without keys in the group that has `slot`. Returns the reply, and the slots
    /// that it has covered, which include `slot`.
    fn ask_group(
        &mut self,
        slot: u16,
        arguments: &[&[u8]],
        repeat: Repeat,
    ) -> Result<(Reply, SlotSet)> {
        let name = String::from_utf8_lossy(arguments[0]);
        let wrapped = [command(&[b"INSLOT", slot.to_string().as_bytes()]), command(arguments)];
        let request = Request { to: Route::Slot(slot), commands: vec![wrapped.concat()], repeat };
        let reply = successful(&name, self.execute(&[request])?.remove(0).remove(0))?;

        let unexpected =
            || Error::UnexpectedReply { command: "INSLOT", reply: format!("{reply:?}") };
        let [bounds, inner] = reply.items() else { return Err(unexpected()) };
        let ranges = bounds.items().chunks(2).filter_map(|pair| match pair {
            [Reply::Integer(first), Reply::Integer(last)] => {
                Some(u16::try_from(*first).ok()?..=u16::try_from(*last).ok()?)
            }
            _ => None,
        });
        let slots = SlotSet::from_ranges(ranges);
        if !slots.contains(slot) {
            return Err(unexpected());
        }
        Ok((successful(&name, inner.clone())?, slots))
    }

    fn slot_for(&self, command: &Command) -> u16 {
        if !self.is_divided() {
            return 0;
        }
        keys_of(command).first().map_or(0, |key| self.division.slot_of(self.database, key))
    }

    /// Sends the queued writes and waits until all are acknowledged.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.wave_len = 0;
        if self.wave.is_empty() {
            return Ok(());
        }
        if let Some(marker) = &self.marker
            && marker.checked.elapsed() >= MARKER_CHECK_INTERVAL
        {
            self.check_marker()?;
        }

        let requests = self.take_wave();
        let replies = self.execute(&requests)?;

        // Such a request was not executed, and shares no key with the others.
        let has_new_rules = replies.iter().any(|one| is_cross_slot(one)) && self.read_rules()?;

        let mut again = Vec::new();
        for (mut request, replies) in requests.into_iter().zip(replies) {
            if has_new_rules && is_cross_slot(&replies) {
                if matches!(request.repeat, Repeat::WithoutReceipt { .. }) {
                    request.commands.pop();
                }
                again.extend(request.commands);
                continue;
            }

            for (command, reply) in request.commands.iter().zip(replies) {
                if let Reply::Error(text) = reply {
                    let name = String::from_utf8_lossy(&command[0]);
                    let key = quote(command.get(1).map_or(&[], |key| key));
                    return Err(refused(format!(
                        "the destination replied to {name} {key} with: {text}; the copy is \
                         incomplete"
                    )));
                }
            }
        }

        self.write_together(again)?;
        self.flush()
    }

    /// Turns the queued writes into requests.
    fn take_wave(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        for (slot, commands) in std::mem::take(&mut self.wave) {
            // A node passes single commands on together, but transactions one after the other.
            if slot != 0 && self.division.is_spread() && are_independent(&commands) {
                let single = |command| Request::single(Route::Slot(0), command);
                requests.extend(commands.into_iter().map(single));
            } else {
                requests.push(self.receipts.request(&self.division, self.database, slot, commands));
            }
        }
        requests
    }

    /// Returns the end of the names of this process's receipts.
    pub(super) fn receipt_suffix(&self) -> &str {
        self.receipts.suffix()
    }

    /// Sends the queued writes, and then deletes all receipts.
    pub(super) fn remove_receipts(&mut self) -> Result<()> {
        self.flush()?;
        let selected = self.database;
        for (database, key) in self.receipts.take() {
            self.select(database)?;
            self.write(command(&[b"DEL", &key]), 0)?;
        }

        self.select(selected)?;
        self.flush()
    }

    /// Runs a command on a marker key, which is in database 0. Returns `None` if the user may not.
    fn ask_marker(&mut self, arguments: &[&[u8]]) -> Result<Option<Reply>> {
        let request = Request::single(self.route_of(arguments[1]), command(arguments));
        match self.router.execute(0, &[request])?.remove(0).remove(0) {
            Reply::Error(text) if text.starts_with("NOPERM") => Ok(None),
            reply => successful(&String::from_utf8_lossy(arguments[0]), reply).map(Some),
        }
    }

    pub(super) fn read_marker(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.ask_marker(&[b"GET", key])?.and_then(|reply| reply.bytes().map(Vec::from)))
    }

    /// Writes the marker, and returns whether the user may do so. From now on, writes fail if the
    /// marker has been changed, or if it `has_lease` and the server has revoked that.
    pub(super) fn set_marker(
        &mut self,
        key: &[u8],
        value: Vec<u8>,
        has_lease: bool,
    ) -> Result<bool> {
        if self.marker.as_ref().is_some_and(|marker| marker.value == value) {
            return Ok(true);
        }

        self.check_marker()?;
        let lease = next_lease();
        let mut set = vec![&b"SET"[..], key, &value];
        if has_lease {
            set.extend([&b"PXAT"[..], lease.as_bytes()]);
        }
        if self.ask_marker(&[b"GET", key])?.is_none() || self.ask_marker(&set)?.is_none() {
            return Ok(false);
        }
        self.watch_marker(key, value, has_lease);

        // Strandline keeps either all acknowledged writes or, on a new disk, not even the marker.
        // At level `memory` it can keep the marker and lose keys that have been compared already.
        if self.is_strandline() && self.field("durability") != Some("Memory") {
            self.router.allow_restarts();
        }
        Ok(true)
    }

    /// Makes later writes fail unless the marker still has this value.
    pub(super) fn watch_marker(&mut self, key: &[u8], value: Vec<u8>, has_lease: bool) {
        self.marker = Some(Marker { key: key.to_vec(), value, has_lease, checked: Instant::now() });
    }

    /// Renews the lease of the marker `key`, unless the server has revoked it.
    pub(super) fn renew_lease(&mut self, key: &[u8]) -> Result<()> {
        self.router.allow_restarts();
        // The time is counted up, because this machine's clock may be set back.
        match self.ask_marker(&[b"PEXPIRETIME", key])? {
            Some(Reply::Integer(time)) if LEASES_MS.contains(&time) => {
                let next = (time + 1).to_string();
                self.ask_marker(&[b"PEXPIREAT", key, next.as_bytes(), b"GT"]).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Closes the connections, and keeps what it knows of the nodes.
    pub(super) fn close_connections(&mut self) {
        self.router.close_connections();
    }

    /// Tells the server that no time is postponed any more.
    pub(super) fn end_lease(&mut self) -> Result<()> {
        self.check_marker()?;
        let Some(Marker { key, .. }) = self.marker.clone() else { return Ok(()) };
        self.ask_marker(&[b"PERSIST", &key]).map(drop)
    }

    fn check_lease(&mut self, key: &[u8]) -> Result<()> {
        match self.ask_marker(&[b"PEXPIRETIME", key])? {
            Some(Reply::Integer(time)) if !LEASES_MS.contains(&time) => Err(refused(
                "the destination has not heard from this import for too long, and has let its keys \
                 expire"
                    .into(),
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn has_marker(&self) -> bool {
        self.marker.is_some()
    }

    fn check_marker(&mut self) -> Result<()> {
        let Some(Marker { key, .. }) = &self.marker else { return Ok(()) };
        let key = key.clone();
        let found = self.read_marker(&key)?;
        if let Some(marker) =
            self.marker.as_mut().filter(|marker| Some(&marker.value) == found.as_ref())
        {
            marker.checked = Instant::now();
            return if marker.has_lease { self.check_lease(&key) } else { Ok(()) };
        }

        self.marker = None;
        Err(refused(match found {
            Some(_) => "another import has taken over the destination".to_owned(),
            None => format!("the destination has lost the key {}; was it emptied?", quote(&key)),
        }))
    }

    pub(super) fn remove_marker(&mut self) -> Result<()> {
        self.check_marker()?;
        let Some(marker) = self.marker.take() else { return Ok(()) };
        let deleted = self.ask_marker(&[b"DEL", &marker.key])?;
        deleted.map(drop).ok_or_else(|| refused("the user may not run DEL; allow that".into()))
    }

    /// Returns whether a key is the marker or a receipt of this process.
    fn is_own(&self, key: &[u8]) -> bool {
        key.ends_with(self.receipts.suffix().as_bytes())
            || self.marker.as_ref().is_some_and(|marker| marker.key == key)
    }

    /// Sends the command `name KEY` for each key, and returns the replies.
    pub(super) fn read(&mut self, name: &[u8], keys: &[Vec<u8>]) -> Result<Vec<Reply>> {
        self.read_all(keys.iter().map(|key| command(&[name, key])).collect())
    }

    /// Writes the payload of `DUMP key` to `out` as it arrives. Returns the reply instead if it has
    /// none. Unlike other requests, this is tried only once.
    pub(super) fn dump_to(
        &mut self,
        key: &[u8],
        out: &mut impl io::Write,
    ) -> Result<Option<Reply>> {
        let address = self.router.address_of(&self.route_of(key));
        self.router.with_connection(&address, self.database, |connection| {
            copy_payload(connection, key, out)
        })
    }

    /// Sends commands whose first argument is their key, and returns the replies.
    pub(super) fn read_all(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.flush()?;
        let request = |command: Command| Request::single(self.route_of(&command[1]), command);
        let requests: Vec<Request> = commands.into_iter().map(request).collect();
        Ok(self.execute(&requests)?.into_iter().flatten().collect())
    }

    /// Sends a command that reads `key`, and returns the reply.
    pub(super) fn read_key(&mut self, key: &[u8], command: Command) -> Result<Reply> {
        self.flush()?;
        Ok(self.execute(&[Request::single(self.route_of(key), command)])?.remove(0).remove(0))
    }

    /// Selects each database that has keys, and passes its number and batches of keys to `each`.
    pub(super) fn scan_databases(
        &mut self,
        mut each: impl FnMut(&mut Destination, u64, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let mut scan = self.begin_scan()?;
        while let Some((database, keys)) = self.next_page(&mut scan)? {
            each(self, database, &keys)?;
        }
        self.flush()
    }

    pub(super) fn begin_scan(&mut self) -> Result<Scan> {
        self.flush()?;
        let mut nodes = self.nodes()?;
        if self.has_groups() {
            nodes = [self.address()].into();
        }

        let mut parts = Vec::new();
        for database in self.databases()?.into_iter().rev() {
            parts.extend(nodes.iter().map(|node| (database, node.clone())));
        }
        Ok(Scan { parts, cursor: 0 })
    }

    /// Returns the next keys and their database, which it selects. It leaves out the marker and the
    /// receipts.
    pub(super) fn next_page(&mut self, scan: &mut Scan) -> Result<Option<(u64, Vec<Vec<u8>>)>> {
        let Some((database, node)) = scan.parts.last().cloned() else { return Ok(None) };
        self.select(database)?;

        let (next, mut keys) = if self.has_groups() {
            self.scan_slots(scan.cursor)?
        } else {
            let cursor = scan.cursor.to_string();
            let reply =
                self.ask_node(&node, &[b"SCAN", cursor.as_bytes(), b"COUNT", SCAN_COUNT])?;
            let (next, keys) = scanned(&reply)?;
            (next.and_then(|next| parse_unsigned(&next)), keys)
        };
        scan.cursor = next.unwrap_or(0);
        if next.is_none() {
            scan.parts.pop();
        }

        keys.retain(|key| !self.is_own(key));
        Ok(Some((database, keys)))
    }

    /// Reads a page in the order of the slots, wherever each one is by then. A cursor starts with a
    /// slot, so it means the same in every group. Returns the next cursor, and the keys.
    fn scan_slots(&mut self, cursor: u64) -> Result<(Option<u64>, Vec<Vec<u8>>)> {
        // A scan can continue on a new connection.
        if self.router.routes().len() < usize::from(SLOT_COUNT) {
            self.nodes()?;
        }
        let Some((&slot, _)) = self.router.routes().range(slot_of_cursor(cursor)..).next() else {
            return Ok((None, Vec::new()));
        };
        let from = cursor.max(cursor_of_slot(slot)).to_string();
        let arguments = [b"SCAN", from.as_bytes(), b"COUNT", SCAN_COUNT];
        let (reply, slots) = self.ask_group(slot, &arguments, Repeat::Always)?;

        // The page is cut off before the next slot of another group.
        let last =
            slots.ranges().find(|range| range.contains(&slot)).map_or(slot, |range| *range.end());
        let (next, mut keys) = scanned(&reply)?;
        let end = cursor_of_slot(last + 1);
        keys.retain(|key| slot_of(key) <= last);
        let next = next.and_then(|next| parse_unsigned(&next)).map_or(end, |next| next.min(end));
        Ok(((next <= CURSOR_MAX).then_some(next), keys))
    }

    fn execute(&mut self, requests: &[Request]) -> Result<Vec<Vec<Reply>>> {
        self.router.execute(self.database, requests)
    }

    fn route_of(&self, key: &[u8]) -> Route {
        Route::Slot(if self.is_sharded() { slot_of(key) } else { 0 })
    }

    /// Any node of Strandline answers a command without keys, or names one that has the database.
    fn route_to(&self, address: &str) -> Route {
        if self.is_strandline() { Route::Slot(0) } else { Route::Node(address.to_owned()) }
    }

    /// Runs a command without keys that can be repeated.
    pub(super) fn ask_any(&mut self, arguments: &[&[u8]]) -> Result<Reply> {
        self.ask_node(&self.address(), arguments)
    }

    fn ask_node(&mut self, address: &str, arguments: &[&[u8]]) -> Result<Reply> {
        self.ask(self.route_to(address), arguments, Repeat::Always)
    }

    fn ask(&mut self, to: Route, arguments: &[&[u8]], repeat: Repeat) -> Result<Reply> {
        let request = Request { to, commands: vec![command(arguments)], repeat };
        let reply = self.execute(&[request])?.remove(0).remove(0);
        successful(&String::from_utf8_lossy(arguments[0]), reply)
    }
}

/// Returns an expiry time for a marker with a lease. The clock only makes it rise.
fn next_lease() -> String {
    LEASES_MS.start.saturating_add(now_ms()).min(LEASES_MS.end - 1).to_string()
}

/// Returns the keys of a command. That of an unknown command is assumed to be its first argument.
pub(super) fn keys_of(command: &Command) -> Vec<&[u8]> {
    let owned = OwnedArgs::new(command.iter().map(Vec::as_slice));
    let positions = match table::find(&command[0]).filter(|found| found.takes(command.len())) {
        Some(found) => found.key_positions(owned.args()).collect(),
        None => vec![1],
    };
    positions.into_iter().filter_map(|at| command.get(at)).map(Vec::as_slice).collect()
}

/// Returns whether a request was refused because its keys are in several slots.
fn is_cross_slot(replies: &[Reply]) -> bool {
    matches!(replies, [Reply::Error(text)] if text.starts_with("CROSSSLOT"))
}

/// Returns whether commands of one key each can be repeated, and in any order.
fn are_independent(commands: &[Command]) -> bool {
    let mut keys = BTreeSet::new();
    commands.iter().all(|command| is_idempotent(command) && keys.insert(command.get(1)))
}

/// Returns the number of arguments for each key, if a command can be split by its keys.
fn stride_of(command: &Command) -> Option<usize> {
    match &command[0].to_ascii_lowercase()[..] {
        b"del" | b"unlink" => Some(1),
        b"mset" | b"msetnx" => Some(2),
        _ => None,
    }
}

/// Runs `DUMP key` and copies its payload to `out`. Returns the reply instead if it has none.
fn copy_payload(
    connection: &mut Connection,
    key: &[u8],
    out: &mut impl io::Write,
) -> io::Result<Option<Reply>> {
    connection.queue(&[b"DUMP", key]);
    connection.send()?;
    let header_len = loop {
        match connection.received().iter().position(|byte| *byte == b'\n') {
            Some(end) => break end + 1,
            None => connection.fill()?,
        }
    };
    let header = connection.received()[..header_len].trim_ascii_end();
    let Some(len) = header.strip_prefix(b"$").and_then(parse_unsigned) else {
        return connection.reply().map(Some);
    };
    connection.consume(header_len);

    // A line end follows the payload.
    let mut left = (len as usize).saturating_add(2);
    while left > 0 {
        if connection.received().is_empty() {
            connection.fill()?;
        }
        let count = left.min(connection.received().len());
        out.write_all(&connection.received()[..count.min(left.saturating_sub(2))])?;
        connection.consume(count);
        left -= count;
    }
    Ok(None)
}

pub(super) fn broken(address: &str) -> impl Fn(io::Error) -> Error {
    move |source| Error::Connection { address: address.into(), source }
}

/// Turns an error reply into an error.
pub(super) fn successful(name: &str, reply: Reply) -> Result<Reply> {
    match reply {
        Reply::Error(text) => Err(refused(format!("the server replied to {name} with: {text}"))),
        reply => Ok(reply),
    }
}

pub(super) fn text_of(reply: &Reply) -> String {
    String::from_utf8_lossy(reply.bytes().unwrap_or_default()).into_owned()
}

/// Returns the databases that a reply to `INFO keyspace` lists.
fn databases_in(info: &Reply) -> Vec<u64> {
    let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse().ok();
    text_of(info).lines().filter_map(number).collect()
}

/// Returns the slots of the node that has sent this reply to `CLUSTER NODES`, or of its primary.
fn own_slots(nodes: &str) -> Option<SlotSet> {
    // A line has the id, the address, the flags, the primary, four other fields and the slots.
    let mut lines = nodes.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let own =
        lines.clone().find(|line| line.get(2).is_some_and(|flags| flags.contains("myself")))?;
    let primary = lines.find(|line| line.first() == own.get(3)).unwrap_or(own);

    // A slot that is being moved, such as `[7-<-id]`, can have keys on both nodes.
    let range = |text: &&str| {
        let mut numbers =
            text.trim_start_matches('[').split('-').map(|part| part.parse::<u16>().ok());
        let first = numbers.next()??;
        let last = numbers.next().flatten().unwrap_or(first);
        (first <= last && last < SLOT_COUNT).then_some(first..=last)
    };
    primary.get(8..)?.iter().map(range).collect::<Option<Vec<_>>>().map(SlotSet::from_ranges)
}

/// The next cursor, unless the scan has ended, and the keys.
type Page = (Option<Vec<u8>>, Vec<Vec<u8>>);

/// Decodes a reply to `SCAN`.
pub(super) fn scanned(reply: &Reply) -> Result<Page> {
    let [Reply::Bulk(cursor), Reply::Array(keys)] = reply.items() else {
        return Err(Error::UnexpectedReply { command: "SCAN", reply: format!("{reply:?}") });
    };
    let next = (cursor != b"0").then(|| cursor.clone());
    Ok((next, keys.iter().filter_map(Reply::bytes).map(<[u8]>::to_vec).collect()))
}

/// Shows the start of a key in a message.
pub(super) fn quote(key: &[u8]) -> String {
    format!("'{}'", strandline_disk::text::escaped(&key[..key.len().min(100)]))
}
