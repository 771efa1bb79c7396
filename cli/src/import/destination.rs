//! Writes to and reads from the server that receives the import, which may be sharded. The
//! comparison reads a running source in the same way.
//!
//! Writes are collected into *waves*. Within a wave, all commands for one hash slot, or all
//! commands if the server is not sharded, form one transaction. A refused or redirected transaction
//! can then be sent again without reordering the writes to any key. Nothing is sent again after an
//! unknown outcome, because commands such as `INCR` must run exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use strandline_client::{Cause, Connection, Failure, Reply};
use strandline_engine::VALUE_LEN_MAX;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_redis::encoding::key::{
    CURSOR_MAX, USER_KEY_LEN_MAX, cursor_of_slot, slot_of_cursor,
};
use strandline_redis::encoding::slot::{SLOT_COUNT, slot_of};
use strandline_redis::rdb::{Family, Record};
use strandline_redis::resp::parse_unsigned;
use strandline_redis::types::STRING_LEN_MAX;
use strandline_replication::cluster::SlotSet;

use super::refused;
use super::source::{Endpoint, Part};
use crate::error::{Error, Result};

/// A wave is sent when its commands write about this many bytes.
pub(super) const WAVE_LEN: usize = 1 << 20;
/// The bytes that are counted for each argument, in addition to its length.
const ARGUMENT_OVERHEAD: usize = 64;
/// How long a request may keep being refused, for example during an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The most bytes of a key that its staging name repeats.
const STAGING_PREFIX_LEN: usize = 256;
/// The number of keys that each `SCAN` asks for.
pub(super) const SCAN_COUNT: &[u8] = b"500";

/// The name and the arguments of a command.
pub(super) type Command = Vec<Vec<u8>>;

pub(super) fn command(arguments: &[&[u8]]) -> Command {
    arguments.iter().map(|argument| argument.to_vec()).collect()
}

/// Returns the bytes that a command counts for in a wave.
pub(super) fn len_of(command: &Command) -> usize {
    command.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD).sum()
}

/// Commands that succeed or are refused together.
struct Request {
    slot: u16,
    commands: Vec<Command>,
}

pub(crate) struct Destination {
    seed: Endpoint,
    /// The text of `INFO`, or nothing if the server refuses that.
    info: String,
    is_sharded: bool,
    /// The address for each slot, as far as it has been learned from redirections.
    routes: BTreeMap<u16, String>,
    /// The connection to each address, and the database that it has selected.
    connections: BTreeMap<String, (Connection, u64)>,
    database: u64,
    wave: BTreeMap<u16, Vec<Command>>,
    wave_len: usize,
}

impl Destination {
    pub(super) fn connect(seed: &Endpoint) -> Result<Destination> {
        let mut destination = Destination {
            seed: seed.clone(),
            info: String::new(),
            is_sharded: false,
            routes: BTreeMap::new(),
            connections: BTreeMap::new(),
            database: 0,
            wave: BTreeMap::new(),
            wave_len: 0,
        };
        let address = seed.to_string();
        let info = destination.connection(&address)?.ask(&[b"INFO"]).map_err(broken(&address))?;
        destination.info = text_of(&info);
        destination.is_sharded = destination.info.contains("cluster_enabled:1");
        Ok(destination)
    }

    /// Connects to a source. Each primary of a Redis Cluster is a source of its own.
    pub(super) fn of_source(seed: &Endpoint) -> Result<Destination> {
        let mut source = Destination::connect(seed)?;
        source.is_sharded &= source.is_strandline();
        Ok(source)
    }

    pub(super) fn is_strandline(&self) -> bool {
        self.info.contains("strandline_version:")
    }

    /// Returns a field of `INFO`.
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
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
        let probe = self.check_allowed(&["PEXPIRETIME k"], "");
        probe.is_err_and(|error| error.to_string().contains("unknown"))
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
                self.seed
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the nodes that together send all keys of a source.
    pub(super) fn parts(&mut self) -> Result<Vec<Part>> {
        let nodes = self.nodes()?;
        let is_strandline = self.is_strandline();
        if self.is_sharded && self.routes.len() != usize::from(SLOT_COUNT) {
            let reason = format!("{} does not know a node for every slot", self.seed);
            return Err(Error::Resync { reason });
        }

        let part = |address: &String| {
            let slots = self.routes.iter().filter(|route| route.1 == address);
            let slots: SlotSet = slots.map(|(slot, _)| *slot).collect();
            let slots = slots.ranges().flat_map(|range| [*range.start(), *range.end()]).collect();
            Part { node: self.seed.at(address), slots, is_strandline }
        };
        Ok(nodes.iter().map(part).collect())
    }

    /// Returns the slots in which a Redis or Valkey can have keys. Outside a cluster, these are all.
    pub(super) fn replicated_slots(&mut self) -> Result<SlotSet> {
        if self.field("cluster_enabled") != Some("1") {
            return Ok(SlotSet::all());
        }

        let reply = text_of(&self.ask_node(&self.seed.to_string(), &[b"CLUSTER", b"NODES"])?);
        own_slots(&reply).ok_or(Error::UnexpectedReply { command: "CLUSTER NODES", reply })
    }

    /// Returns the addresses of the nodes of a Strandline cluster. This node may be among them.
    pub(super) fn members(&mut self) -> Result<BTreeSet<String>> {
        if self.is_sharded {
            return self.nodes();
        }
        if !self.is_strandline() || self.field("cluster_id").is_none() {
            return Ok(BTreeSet::new());
        }

        // Unlike `MEMBER LIST`, this names the TLS ports to a TLS client. Every master has the
        // same sentinels.
        let field = |instance: &Reply, name: &str| {
            let pair = instance.items().chunks_exact(2).find(|pair| text_of(&pair[0]) == name);
            pair.map(|pair| text_of(&pair[1])).unwrap_or_default()
        };
        let node = self.seed.to_string();
        let masters = self.ask_node(&node, &[b"SENTINEL", b"MASTERS"])?;
        let name = masters.items().first().map(|master| field(master, "name")).unwrap_or_default();
        let others = self.ask_node(&node, &[b"SENTINEL", b"SENTINELS", name.as_bytes()])?;
        let address = |other| format!("{}:{}", field(other, "ip"), field(other, "port"));
        Ok(others.items().iter().map(address).collect())
    }

    /// Checks that the user may run `probes`. An error about a key, such as `MOVED`, is ignored.
    pub(super) fn check_allowed(&mut self, probes: &[&str], advice: &str) -> Result<()> {
        let address = self.seed.to_string();
        for probe in probes {
            let words: Vec<&[u8]> = probe.split(' ').map(str::as_bytes).collect();
            let reply = self.connection(&address)?.ask(&words).map_err(broken(&address))?;
            self.follow_database(&reply);
            if let Reply::Error(text) = reply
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
        let node = self.seed.to_string();
        if !self.is_sharded {
            return Ok([node].into());
        }
        for range in self.ask_node(&node, &[b"CLUSTER", b"SLOTS"])?.items() {
            if let [Reply::Integer(first), Reply::Integer(last), owner, ..] = range.items()
                && let [host, Reply::Integer(port), ..] = owner.items()
            {
                let slots = (*first..=*last).map_while(|slot| u16::try_from(slot).ok());
                self.routes.extend(slots.map(|slot| (slot, format!("{}:{port}", text_of(host)))));
            }
        }
        Ok(self.routes.values().cloned().collect())
    }

    /// Returns the numbers of the databases that have keys.
    pub(super) fn databases(&mut self) -> Result<BTreeSet<u64>> {
        let mut databases = BTreeSet::new();
        for node in self.nodes()? {
            // A node's counts can lag behind the leader's until it has served a read.
            self.ask_node(&node, &[b"DBSIZE"])?;
            databases.extend(databases_in(&self.ask_node(&node, &[b"INFO", b"keyspace"])?));
        }
        Ok(databases)
    }

    /// Checks that the destination can hold a key of the snapshot.
    pub(super) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        self.check_database(record.database)?;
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
            self.seed
        )))
    }

    /// Returns the name under which a large value is built. It has the slot of `key`, and starts
    /// like it for the sake of the user's key patterns.
    pub(super) fn staging_name(&self, key: &[u8]) -> Vec<u8> {
        let start = &key[..key.len().min(STAGING_PREFIX_LEN)];
        let slot = slot_of(key);
        (0_u64..)
            .map(|number| [start, format!(":strandline-import:{number}").as_bytes()].concat())
            .find(|name| !self.is_sharded || slot_of(name) == slot)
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
        } else if self.is_sharded
            && stride_of(command).is_none()
            && keys.iter().any(|key| slot_of(key) != slot_of(first))
        {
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
        let last = if self.is_sharded { 0 } else { DATABASE_COUNT as u64 - 1 };
        if database <= last {
            Ok(())
        } else {
            Err(refused(format!(
                "the source uses database {database}, but the destination's last is {last}; move \
                 those keys in the source"
            )))
        }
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
        self.wave_len += len + extra_len;
        let stride = stride_of(&command).unwrap_or(usize::MAX);
        if self.is_sharded && command.len() - 1 > stride {
            // The keys may be in different slots.
            for part in command[1..].chunks(stride) {
                let name: &[u8] = if stride == 1 { b"DEL" } else { b"SET" };
                let part = [&[name.to_vec()], part].concat();
                self.wave.entry(slot_of(&part[1])).or_default().push(part);
            }
        } else {
            self.wave.entry(self.slot_for(&command)).or_default().push(command);
        }
        Ok(())
    }

    /// Queues writes to one slot. They form one transaction if they fit into a wave.
    pub(super) fn write_together(&mut self, commands: Vec<Command>) -> Result<()> {
        if self.wave_len + commands.iter().map(len_of).sum::<usize>() > WAVE_LEN {
            self.flush()?;
        }
        commands.into_iter().try_for_each(|command| self.write(command, 0))
    }

    /// Runs a command without keys, such as `FLUSHALL`, on every node, after all queued writes.
    pub(super) fn write_everywhere(&mut self, command: &Command) -> Result<()> {
        self.flush()?;
        let arguments: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let nodes = self.nodes()?;
        // A sharded server has one database, and explains that best itself.
        if !self.has_groups() || command[0].eq_ignore_ascii_case(b"swapdb") {
            return nodes.iter().try_for_each(|node| self.ask_node(node, &arguments).map(drop));
        }

        let mut remaining: SlotSet = self.routes.keys().copied().collect();
        loop {
            let Some(slot) = remaining.iter().next() else { return Ok(()) };
            remaining = remaining.difference(&self.ask_group(slot, &arguments)?.1);
        }
    }

    /// Whether this is a sharded Strandline. Its leaders and slots move by themselves, so a command
    /// that is sent to one node after another can miss some slots.
    fn has_groups(&self) -> bool {
        self.is_sharded && self.is_strandline()
    }

    /// Runs a command without keys in the group that has `slot`. Returns the reply, and the slots
    /// that it has covered, which include `slot`.
    fn ask_group(&mut self, slot: u16, arguments: &[&[u8]]) -> Result<(Reply, SlotSet)> {
        let name = String::from_utf8_lossy(arguments[0]);
        let wrapped = [command(&[b"INSLOT", slot.to_string().as_bytes()]), command(arguments)];
        let request = Request { slot, commands: vec![wrapped.concat()] };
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
        if !self.is_sharded {
            return 0;
        }
        keys_of(command).first().map_or(0, |key| slot_of(key))
    }

    /// Sends the queued writes and waits until all are acknowledged.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.wave_len = 0;
        let wave = std::mem::take(&mut self.wave).into_iter();
        let requests: Vec<_> = wave.map(|(slot, commands)| Request { slot, commands }).collect();
        for (request, replies) in requests.iter().zip(self.execute(&requests)?) {
            for (command, reply) in request.commands.iter().zip(replies) {
                if let Reply::Error(text) = reply {
                    let name = String::from_utf8_lossy(&command[0]);
                    let key = quote(command.get(1).map_or(&[], |key| key));
                    return Err(refused(format!(
                        "the destination replied to {name} {key} with: {text}; the import is \
                         incomplete, so empty the destination before you start it again"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Sends the command `name KEY` for each key, and returns the replies.
    pub(super) fn read(&mut self, name: &[u8], keys: &[Vec<u8>]) -> Result<Vec<Reply>> {
        self.read_all(keys.iter().map(|key| command(&[name, key])).collect())
    }

    /// Writes the payload of `DUMP key` to `out` as it arrives. Returns the reply instead if it has
    /// none.
    pub(super) fn dump_to(
        &mut self,
        key: &[u8],
        out: &mut impl io::Write,
    ) -> Result<Option<Reply>> {
        let slot = if self.is_sharded { slot_of(key) } else { 0 };
        let started = Instant::now();
        loop {
            let address = self.routes.get(&slot).cloned().unwrap_or_else(|| self.seed.to_string());
            let copied = copy_payload(self.connection(&address)?, key, out);
            match copied.map_err(broken(&address))? {
                Some(reply)
                    if started.elapsed() < RETRY_TIMEOUT
                        && self.should_retry(slot, std::slice::from_ref(&reply)) =>
                {
                    std::thread::sleep(RETRY_PAUSE);
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Sends commands whose first argument is their key, and returns the replies.
    pub(super) fn read_all(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.flush()?;
        let request = |command: Command| {
            let slot = if self.is_sharded { slot_of(&command[1]) } else { 0 };
            Request { slot, commands: vec![command] }
        };
        let requests: Vec<Request> = commands.into_iter().map(request).collect();
        Ok(self.execute(&requests)?.into_iter().flatten().collect())
    }

    /// Sends a command that reads `key`, and returns the reply.
    pub(super) fn read_key(&mut self, key: &[u8], command: Command) -> Result<Reply> {
        self.flush()?;
        let slot = if self.is_sharded { slot_of(key) } else { 0 };
        Ok(self.execute(&[Request { slot, commands: vec![command] }])?.remove(0).remove(0))
    }

    /// Selects each database that has keys, and passes its number and batches of keys to `each`.
    pub(super) fn scan_databases(
        &mut self,
        mut each: impl FnMut(&mut Destination, u64, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        for database in self.databases()? {
            self.select(database)?;
            self.scan(|destination, keys| each(destination, database, keys))?;
        }
        Ok(())
    }

    /// Passes all keys of the selected database to `each`, in batches.
    pub(super) fn scan(
        &mut self,
        mut each: impl FnMut(&mut Destination, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let nodes = self.nodes()?;
        if self.has_groups() {
            return self.scan_slots(each);
        }

        for node in nodes {
            let mut next = Some(b"0".to_vec());
            while let Some(cursor) = next {
                let reply = self.ask_node(&node, &[b"SCAN", &cursor, b"COUNT", SCAN_COUNT])?;
                let keys;
                (next, keys) = scanned(&reply)?;
                each(self, &keys)?;
            }
        }
        self.flush()
    }

    /// Scans in the order of the slots, wherever each one is by then. A cursor starts with a slot,
    /// so it means the same in every group.
    fn scan_slots(
        &mut self,
        mut each: impl FnMut(&mut Destination, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let mut cursor = 0;
        while cursor <= CURSOR_MAX
            && let Some((&slot, _)) = self.routes.range(slot_of_cursor(cursor)..).next()
        {
            let from = cursor.max(cursor_of_slot(slot)).to_string();
            let (reply, slots) =
                self.ask_group(slot, &[b"SCAN", from.as_bytes(), b"COUNT", SCAN_COUNT])?;

            // The page is cut off before the next slot of another group.
            let last = slots
                .ranges()
                .find(|range| range.contains(&slot))
                .map_or(slot, |range| *range.end());
            let (next, mut keys) = scanned(&reply)?;
            let end = cursor_of_slot(last + 1);
            keys.retain(|key| slot_of(key) <= last);
            cursor = next.and_then(|next| parse_unsigned(&next)).map_or(end, |next| next.min(end));
            each(self, &keys)?;
        }
        self.flush()
    }

    /// Executes independent requests, and returns one reply for each of their commands.
    fn execute(&mut self, requests: &[Request]) -> Result<Vec<Vec<Reply>>> {
        let mut replies = vec![Vec::new(); requests.len()];
        let mut waiting: Vec<usize> = (0..requests.len()).collect();
        let started = Instant::now();
        let seed = self.seed.to_string();

        while !waiting.is_empty() {
            let mut by_address: BTreeMap<String, Vec<usize>> = BTreeMap::new();
            for at in waiting.drain(..) {
                let address = self.routes.get(&requests[at].slot).unwrap_or(&seed);
                by_address.entry(address.clone()).or_default().push(at);
            }

            for (address, positions) in &by_address {
                let connection = self.connection(address)?;
                positions.iter().for_each(|at| queue(connection, &requests[*at].commands));
                connection.send().map_err(broken(address))?;
            }

            for (address, at) in
                by_address.iter().flat_map(|(a, all)| all.iter().map(move |at| (a, *at)))
            {
                let count = requests[at].commands.len();
                replies[at] = receive(self.connection(address)?, count).map_err(broken(address))?;
                let is_late = started.elapsed() > RETRY_TIMEOUT;
                if !is_late && self.should_retry(requests[at].slot, &replies[at]) {
                    waiting.push(at);
                }
            }

            if !waiting.is_empty() {
                std::thread::sleep(RETRY_PAUSE);
            }
        }
        Ok(replies)
    }

    /// Returns whether the request was not executed and can succeed later. Learns a redirection.
    fn should_retry(&mut self, slot: u16, replies: &[Reply]) -> bool {
        // Only a request that was refused as a whole has one reply.
        let [Reply::Error(text)] = replies else { return false };
        let Failure::NotExecuted(cause) = Failure::of(text) else { return false };
        if let Cause::Moved(address) = cause {
            self.routes.insert(slot, address.to_owned());
        }
        true
    }

    /// Whether this is an unsharded database of Strandline, which may be on other nodes than the seed.
    fn has_one_group(&self) -> bool {
        !self.is_sharded && self.is_strandline()
    }

    /// Learns from a redirection which node has an unsharded database. Its requests all use slot 0.
    fn follow_database(&mut self, reply: &Reply) {
        if self.has_one_group()
            && let Reply::Error(text) = reply
            && let Failure::NotExecuted(Cause::Moved(address)) = Failure::of(text)
        {
            self.routes.insert(0, address.to_owned());
        }
    }

    fn connection(&mut self, address: &str) -> Result<&mut Connection> {
        if !self.connections.contains_key(address) {
            let connection = self.seed.at(address).connect()?;
            self.connections.insert(address.to_owned(), (connection, 0));
        }
        let (connection, database) = self.connections.get_mut(address).expect("it was inserted");
        if std::mem::replace(database, self.database) != self.database {
            let select = connection.ask(&[b"SELECT", database.to_string().as_bytes()]);
            successful("SELECT", select.map_err(broken(address))?)?;
        }
        Ok(connection)
    }

    fn ask_node(&mut self, address: &str, arguments: &[&[u8]]) -> Result<Reply> {
        let started = Instant::now();
        loop {
            let moved = self.routes.get(&0).filter(|_| self.has_one_group()).cloned();
            let address = moved.as_deref().unwrap_or(address);
            let reply = self.connection(address)?.ask(arguments).map_err(broken(address))?;
            self.follow_database(&reply);

            match reply {
                Reply::Error(text)
                    if matches!(Failure::of(&text), Failure::NotExecuted(_))
                        && started.elapsed() < RETRY_TIMEOUT =>
                {
                    std::thread::sleep(RETRY_PAUSE);
                }
                reply => return successful(&String::from_utf8_lossy(arguments[0]), reply),
            }
        }
    }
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

/// Returns the number of arguments for each key, if a command can be split by its keys.
fn stride_of(command: &Command) -> Option<usize> {
    match &command[0].to_ascii_lowercase()[..] {
        b"del" | b"unlink" => Some(1),
        b"mset" | b"msetnx" => Some(2),
        _ => None,
    }
}

fn queue(connection: &mut Connection, commands: &[Command]) {
    if commands.len() > 1 {
        connection.queue(&[b"MULTI"]);
    }
    for command in commands {
        connection.queue(&command.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    if commands.len() > 1 {
        connection.queue(&[b"EXEC"]);
    }
}

/// Reads the replies to a request of `count` commands. If it is refused as a whole, the result is
/// only the reason.
fn receive(connection: &mut Connection, count: usize) -> io::Result<Vec<Reply>> {
    if count == 1 {
        return Ok(vec![connection.reply()?]);
    }
    if !connection.reply()?.is_ok() {
        return Err(io::Error::other("it refused MULTI"));
    }
    let mut refusal = None;
    for _ in 0..count {
        refusal =
            refusal.or(Some(connection.reply()?).filter(|reply| matches!(reply, Reply::Error(_))));
    }
    match (refusal, connection.reply()?) {
        (None, Reply::Array(replies)) if replies.len() == count => Ok(replies),
        (Some(reason), _) | (None, reason @ Reply::Error(_)) => Ok(vec![reason]),
        (None, _) => Err(io::Error::other("it did not execute a transaction")),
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
    format!("'{}'", key[..key.len().min(100)].escape_ascii())
}
