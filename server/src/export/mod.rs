//! Answers `SYNC` and `PSYNC` as a Redis primary does: with an RDB file, and then with commands.
//!
//! ```text
//!   receiver                              this node
//!      ---- PSYNC ? -1 [SLOTS ...] ---->
//!      <--- +FULLRESYNC, the RDB file --
//!      ---- REPLCONF ACK --------------->   without it, nothing follows the file
//!      <--- RESTORE, DEL, PING ---------
//!      ---- REPLCONF GETACK ------------>
//!      <--- REPLCONF ACK ---------------    after all writes that were acknowledged until then
//! ```
//!
//! The data comes from one [`Feed`] for each group. There is no partial resynchronization, and the
//! receiver does not count as a replica for `WAIT`. An export sends the [`Position`]s of its copy
//! in place of `?`, and is refused unless this node has them. See `docs/format/export-stream.md`.
//!
//! Of a spread database, a node sends the groups that it has, and names the slots that the export
//! must fetch elsewhere. A replica of Redis cannot do that, so it is refused.

pub(crate) mod commands;
mod position;

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use strandline_node::platform::clock::{self, Instant};
use strandline_node::platform::{task, thread};
use strandline_redis::feed::{Feed, FeedError, write_command};
use strandline_redis::resp::{Args, Limits, Parsed, Parser, parse_unsigned};
use strandline_replication::cluster::SlotSet;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, mpsc};

use crate::clients::takeover::{Ended, Socket, Streaming, Takeover};
use crate::core::Store;
use crate::core::routing::{NO_REPLICA, Need, Slots};
use crate::export::position::Position;
use crate::replicaof::store::state::random_id;

/// Each stream holds old files of the store, and a thread while it reads them.
static STREAMS: Semaphore = Semaphore::const_new(16);

/// The shortest pause between two batches of changes.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause, and the interval of `PING`.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a node waits for an entry that an export has copied from another node a moment ago.
const COPIED_TIMEOUT: Duration = Duration::from_secs(2);
/// A receiver reports a higher offset about once a second, because it also applies the `PING`s.
/// After this long without one, the bytes that it accepts no longer count as progress.
const APPLIED_WITHIN: Duration = Duration::from_secs(3);
/// The bytes that are handed from the reading thread to the connection at a time.
const PIECE_LEN: usize = 256 << 10;

/// A receiver sends only short requests, with at most one key.
const REQUEST_LIMITS: Limits =
    Limits { args_max: 16, request_len_max: 128 << 10, ..Limits::AFTER_AUTH };
/// The most bytes of requests that are taken before they are answered.
const RECEIVED_LEN_MAX: usize = 1 << 20;

const UNCONFIRMED: &str = "TRYAGAIN this node cannot confirm that its data is up to date";

const SHARDED: &str = "ERR this node has only a part of a sharded database; run `strandline \
    export` with the client port of any node";
const SPREAD: &str = "ERR some keys of this database are spread over several groups, so one stream \
    cannot carry it; run `strandline export --follow`, or `strandline cluster gather` first";
const NOT_SHARDED: &str = "ERR SLOTS needs a sharded database";

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const ACK: &[u8] = b"*3\r\n$8\r\nREPLCONF\r\n$3\r\nACK\r\n$1\r\n0\r\n";

/// Passes bytes from a blocking thread to the connection.
struct Pieces(mpsc::Sender<Vec<u8>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_LEN)];
        thread::block_on(self.0.send(piece.to_vec())).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The requests of the receiver.
#[derive(Default)]
struct Requests {
    has_acknowledged: bool,
    /// The offset that it has applied and the time of that report, once it is above 0.
    applied: Option<(u64, Instant)>,
    wants_acknowledgement: bool,
    /// The databases and names of the keys that it needs whole.
    missing: Vec<(usize, Vec<u8>)>,
}

impl Requests {
    fn note(&mut self, args: Args<'_>) {
        let number = args.get(2).and_then(parse_unsigned);
        self.has_acknowledged |= args.is(1, "ack");
        self.wants_acknowledgement |= args.is(1, "getack");

        match number {
            Some(offset) if args.is(1, "ack") && offset > self.applied.map_or(0, |last| last.0) => {
                self.applied = Some((offset, Instant::now()));
            }
            Some(database) if args.is(1, "resend") && args.len() == 4 => {
                self.missing.push((database as usize, args.at(3).to_vec()));
            }
            _ => {}
        }
    }
}

/// The feed of one group.
struct Source {
    feed: Feed,
    store: Arc<Store>,

    /// The last position that the receiver was told, if it is an export.
    position: Option<Position>,
}

impl Source {
    fn present_position(&self) -> Position {
        Position::of(&self.store, self.feed.last_entry())
    }

    fn write_changes(&mut self, now_ms: u64, out: &mut dyn Write) -> Result<(), FeedError> {
        let changes = self.feed.advance()?;

        // The position comes first, so that the copy never has more than its position says.
        if self.position.as_ref().is_some_and(|told| told.index != self.feed.last_entry().0) {
            let position = self.position.insert(self.present_position()).to_string();
            write_command(out, &[b"REPLCONF", b"POSITION", position.as_bytes()])?;
        }
        self.feed.write_changes(&changes, now_ms, out)
    }
}

/// An export that a receiver has asked for.
pub(crate) struct Export {
    /// Whether the command is `PSYNC` and not `SYNC`.
    pub(crate) is_psync: bool,
    /// The slots of a sharded database, or those that another node has left out.
    pub(crate) slots: Option<SlotSet>,
    /// If the receiver is `strandline export`, the positions that its copy has reached.
    pub(crate) copied: Option<Vec<Position>>,
}

impl Takeover for Export {
    fn run(self: Box<Self>, socket: Socket<'_>) -> Streaming<'_> {
        let progressed_us = Arc::new(AtomicU64::new(clock::steady_us()));
        let mut exporter = Exporter { socket, progressed_us, is_stuck: false };
        Box::pin(async move { exporter.stream_rdb(*self).await })
    }
}

/// Sends the keys and their changes to one receiver.
struct Exporter<'a> {
    socket: Socket<'a>,
    /// The time of the last progress on the steady clock, which the monitor watches.
    progressed_us: Arc<AtomicU64>,
    /// Whether the receiver has stopped applying the stream. `strandline export` goes on accepting
    /// it when its target hangs.
    is_stuck: bool,
}

impl Exporter<'_> {
    /// Streams the keys of `slots`, or of an unsharded database, until the connection ends.
    async fn stream_rdb(&mut self, export: Export) -> Result<(), Ended> {
        let Export { is_psync, slots, copied } = export;
        let is_continued = slots.is_some() && !self.socket.route.is_sharded();
        let permit = STREAMS.try_acquire();
        let opened = match permit {
            Ok(_) => self.open_sources(slots, copied.as_deref()).await,
            Err(_) => Err("TRYAGAIN too many exports are running on this node".to_owned()),
        };
        let (sources, elsewhere) = match opened {
            Ok(opened) => opened,
            Err(text) => return Ok(self.socket.reply(|reply| reply.error(&text)).await?),
        };

        self.socket.core.stats.full_syncs.fetch_add(1, Ordering::Relaxed);
        for source in &sources {
            source.store.watch_export(&self.progressed_us);
        }

        // The size is not known in advance, so a random marker ends the file.
        let marker = format!("{:040x}", random_id());
        let mut header = Vec::new();
        if copied.is_some() {
            let positions = sources.iter().filter_map(|source| source.position.as_ref());
            let positions: Vec<_> = positions.map(Position::to_string).collect();
            write!(header, "+FULLRESYNC {} 0", positions.join(","))?;
            if is_continued || !elsewhere.is_empty() {
                let rules = self.socket.core.division(self.socket.route.database()).version();
                write!(header, " {rules}")?;
                for range in elsewhere.ranges() {
                    write!(header, " {} {}", range.start(), range.end())?;
                }
            }
            write!(header, "\r\n")?;
        } else if is_psync {
            write!(header, "+FULLRESYNC {:040x} 0\r\n", random_id())?;
        }
        write!(header, "$EOF:{marker}\r\n")?;
        self.socket.reply(|reply| reply.raw(&header)).await?;
        tracing::info!(client = %self.socket.client.address, "exporting a snapshot");

        let now_ms = sources[0].store.expiry_time().certain_ms();
        let is_export = copied.is_some();
        let snapshot = move |sources: &mut [Source], out: &mut dyn Write| {
            let feeds = sources.iter().map(|source| &source.feed);
            let written = Feed::write_snapshot(feeds, now_ms, out);
            if is_export && let Err(error @ (FeedError::Store(_) | FeedError::Value(_))) = &written
            {
                // Only a part of the marker is sent, so that no receiver takes it for the end.
                write!(out, "-FAILED {} {error}", &marker[1..])?;
                out.flush()?;
            }
            written?;
            Ok(out.write_all(marker.as_bytes())?)
        };
        let sources = self.produce(sources, snapshot).await?;
        self.stream_changes(sources, is_export).await
    }

    /// Opens feeds that have every write which was acknowledged before. Also returns the slots of a
    /// spread database that other nodes must send. An error is the reply.
    async fn open_sources(
        &self,
        slots: Option<SlotSet>,
        copied: Option<&[Position]>,
    ) -> Result<(Vec<Source>, SlotSet), String> {
        let Socket { core, route, .. } = self.socket;
        match (route.is_sharded(), &slots) {
            (true, None) => return Err(SHARDED.into()),
            (false, _) if copied.is_none() && self.is_spread() => return Err(SPREAD.into()),
            (false, Some(_)) if copied.is_none() => return Err(NOT_SHARDED.into()),
            _ => {}
        }

        let mut left = slots.unwrap_or_else(SlotSet::all);
        let mut elsewhere = SlotSet::default();
        let mut sources = Vec::new();
        loop {
            let Some(slot) = left.iter().next() else { return Ok((sources, elsewhere)) };
            let found = match route.get() {
                _ if route.is_sharded() => route.find(core, slot, Need::Leader),
                Some(store) if store.redis().slots.owned().open.contains(slot) => Ok(store.clone()),
                _ if slot == 0 => route.find(core, slot, Need::Leader),
                _ => route.find_spread(core, slot),
            };
            let store = match found {
                Ok(store) => store,
                // Only an export asks other nodes for the rest.
                Err(_) if !route.is_sharded() && !sources.is_empty() => {
                    let absent = left.difference(&self.local_slots());
                    let absent = absent.union(&SlotSet::range(slot..=slot));
                    left = left.difference(&absent);
                    elsewhere = elsewhere.union(&absent);
                    continue;
                }
                Err(miss) => return Err(miss.text),
            };
            if store.group().is_witness() {
                return Err(NO_REPLICA.into());
            }
            self.catch_up(&store).await?;

            // Including `slot` makes the feed fail if that has just left.
            let open = store.redis().slots.owned().open.clone();
            let slots = left.intersection(&open).union(&SlotSet::range(slot..=slot));
            left = left.difference(&slots);
            if copied.is_none() && !route.is_sharded() && !left.is_empty() {
                return Err(SPREAD.into());
            }
            sources.push(self.open_source(store, slots, copied).await?);
        }
    }

    /// Whether a prefix is apart by now.
    fn is_spread(&self) -> bool {
        self.socket.core.division(self.socket.route.database()).is_spread()
    }

    /// Counts a replica against the prefixes on trial, unless it `is_counted` already. Returns
    /// whether there are any.
    fn try_replica(&self, is_counted: bool) -> bool {
        let Socket { core, route, .. } = &self.socket;
        let has_trial = core.division(route.database()).tried().is_some();
        if has_trial && !is_counted {
            let slots = Slots { blocks: u16::MAX, ..Slots::default() };
            core.note_conflict(route.database(), slots, || "PSYNC".into());
        }
        has_trial
    }

    /// Returns the slots that are open in this node's replicas of the database.
    fn local_slots(&self) -> SlotSet {
        let mut stores = self.socket.core.stores();
        stores.retain(|store| store.database() == self.socket.route.database());
        let open = stores.iter().map(|store| store.redis().slots.owned());
        open.fold(SlotSet::default(), |all, owned| all.union(&owned.open))
    }

    /// Opens the feed of one group, if that has what was `copied` from it. An error is the reply.
    async fn open_source(
        &self,
        store: Arc<Store>,
        slots: SlotSet,
        copied: Option<&[Position]>,
    ) -> Result<Source, String> {
        let is_export = copied.is_some();
        let copied = copied.into_iter().flatten().find(|one| one.group == store.id()).cloned();
        let started = Instant::now();
        while copied.as_ref().is_some_and(|copied| store.engine().applied() < copied.index)
            && started.elapsed() < COPIED_TIMEOUT
        {
            tokio::time::sleep(PAUSE_MIN).await;
        }

        let open = move || {
            if let Some(copied) = copied {
                let checked = copied.check(&store);
                checked.map_err(|reason| format!("DIVERGED {reason}"))?;
            }
            let feed = match Feed::open(store.engine().clone(), store.redis().clone(), slots) {
                Ok(feed) => feed,
                Err(error @ FeedError::Moved) => return Err(format!("TRYAGAIN {error}")),
                Err(error) => return Err(format!("ERR {error}")),
            };

            let mut source = Source { feed, store, position: None };
            if is_export {
                source.feed.set_export(format!("strandline-{:x}", random_id()).as_bytes());
                source.position = Some(source.present_position());
            }
            Ok(source)
        };
        task::spawn_blocking(open).await.map_err(|error| format!("ERR {error}"))?
    }

    /// Waits until `store` has every write that has been acknowledged. An error is the reply.
    async fn catch_up(&self, store: &Store) -> Result<(), String> {
        let is_current = store.catch_up(self.socket.core.write_timeout()).await;
        is_current.then_some(()).ok_or_else(|| UNCONFIRMED.into())
    }

    async fn stream_changes(
        &mut self,
        mut sources: Vec<Source>,
        is_export: bool,
    ) -> Result<(), Ended> {
        let mut input = Vec::new();
        let mut requests = Requests::default();
        let mut pause = PAUSE_MIN;
        let mut pinged = Instant::now();
        let mut is_counted = false;
        while self.receive_for(pause, &mut input, &mut requests).await? {
            // The replica connects again, and is then told why.
            if !is_export && self.is_spread() {
                return Err(SPREAD.into());
            }
            is_counted = !is_export && self.try_replica(is_counted);

            let missing = std::mem::take(&mut requests.missing);
            // A receiver finds the marker only at the end of what it has received.
            if !requests.has_acknowledged {
                continue;
            }
            let must_acknowledge = std::mem::take(&mut requests.wants_acknowledgement);
            if must_acknowledge {
                for source in &sources {
                    self.catch_up(&source.store).await?;
                }
            }

            let started = Instant::now();
            let now_ms = sources[0].store.expiry_time().certain_ms();
            let changes = move |sources: &mut [Source], out: &mut dyn Write| {
                for source in sources {
                    for (number, key) in &missing {
                        source.feed.resend(*number, key)?;
                    }
                    source.write_changes(now_ms, out)?;
                }
                Ok(())
            };
            sources = self.produce(sources, changes).await?;
            // Keys that keep changing must not take a whole core.
            pause = started.elapsed().clamp(PAUSE_MIN, PAUSE_MAX);

            if must_acknowledge || pinged.elapsed() >= PAUSE_MAX {
                pinged = Instant::now();
                self.send_piece(if must_acknowledge { ACK } else { PING }).await?;
            }
        }
        Ok(())
    }

    /// Reads requests for some time. Returns false if the receiver has closed the connection.
    async fn receive_for(
        &mut self,
        time: Duration,
        bytes: &mut Vec<u8>,
        requests: &mut Requests,
    ) -> Result<bool, Ended> {
        let end = Instant::now() + time;
        let mut received_len = 0;
        while Instant::now() < end
            && received_len < RECEIVED_LEN_MAX
            && let Ok(read) = tokio::time::timeout_at(end, self.socket.stream.read_buf(bytes)).await
        {
            if !read.is_ok_and(|len| len > 0) {
                return Ok(false);
            }
            // Redis sends empty lines while it loads the file.
            if !requests.has_acknowledged {
                self.note_progress();
            }

            loop {
                let mut parser = Parser::new();
                let parsed = parser.parse(bytes, &REQUEST_LIMITS);
                let len = match parsed.map_err(|error| error.to_string())? {
                    Parsed::Incomplete => break,
                    Parsed::Nothing(len) => len,
                    Parsed::Request(len) => {
                        requests.note(parser.args(bytes));
                        len
                    }
                };
                bytes.drain(..len);
                received_len += len;
            }
        }

        self.is_stuck = requests.applied.is_some_and(|(_, at)| at.elapsed() > APPLIED_WITHIN);
        Ok(true)
    }

    /// Runs `work` on a thread that may wait for the disk, and sends what it writes.
    async fn produce(
        &mut self,
        mut sources: Vec<Source>,
        work: impl FnOnce(&mut [Source], &mut dyn Write) -> Result<(), FeedError> + Send + 'static,
    ) -> Result<Vec<Source>, Ended> {
        let (sender, mut pieces) = mpsc::channel(2);
        let worker = task::spawn_blocking(move || -> Result<_, FeedError> {
            let mut out = BufWriter::with_capacity(PIECE_LEN, Pieces(sender));
            work(&mut sources, &mut out)?;
            out.flush()?;
            Ok(sources)
        });
        while let Some(piece) = pieces.recv().await {
            self.send_piece(&piece).await?;
        }
        Ok(worker.await??)
    }

    async fn send_piece(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.socket.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        self.socket.send(bytes).await?;
        self.note_progress();
        Ok(())
    }

    fn note_progress(&self) {
        if !self.is_stuck {
            self.progressed_us.store(clock::steady_us(), Ordering::Relaxed);
        }
    }
}
