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
//! receiver does not count as a replica for `WAIT`.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_node::clock;
use strandline_redis::feed::{Feed, FeedError};
use strandline_redis::resp::{Limits, Parsed, Parser};
use strandline_replication::cluster::SlotSet;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, mpsc};

use super::Connection;
use super::io::write_all;
use crate::state::Store;
use crate::state::routing::{NO_REPLICA, Need};
use crate::state::stores::replication::state::random_id;

/// Each stream holds old files of the store, and a thread while it reads them.
static STREAMS: Semaphore = Semaphore::const_new(16);

/// The shortest pause between two batches of changes.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause, and the interval of `PING`.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The bytes that are handed from the reading thread to the connection at a time.
const PIECE_LEN: usize = 256 << 10;

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const ACK: &[u8] = b"*3\r\n$8\r\nREPLCONF\r\n$3\r\nACK\r\n$1\r\n0\r\n";

/// Why a stream has ended.
type Ended = Box<dyn std::error::Error>;

/// Passes bytes from a blocking thread to the connection.
struct Pieces(mpsc::Sender<Vec<u8>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_LEN)];
        self.0.blocking_send(piece.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The requests of the receiver.
#[derive(Default)]
struct Requests {
    bytes: Vec<u8>,
    has_acknowledged: bool,
    wants_acknowledgement: bool,
}

impl Connection {
    /// Streams the keys of `slots`, or of an unsharded database, until the connection ends.
    pub(super) async fn stream_rdb(
        &mut self,
        is_psync: bool,
        slots: Option<SlotSet>,
    ) -> Result<(), Ended> {
        let opened = match STREAMS.try_acquire() {
            Ok(permit) => self.open_feeds(slots).await.map(|opened| (permit, opened)),
            Err(_) => Err("TRYAGAIN too many exports are running on this node".to_owned()),
        };
        let (_permit, (stores, feeds)) = match opened {
            Ok(opened) => opened,
            Err(text) => {
                self.answer_error(&text);
                return Ok(self.send().await?);
            }
        };

        self.server.stats.full_syncs.fetch_add(1, Ordering::Relaxed);

        // The size is not known in advance, so a random marker ends the file.
        let marker = format!("{:040x}", random_id());
        if is_psync {
            write!(self.output, "+FULLRESYNC {:040x} 0\r\n", random_id())?;
        }
        write!(self.output, "$EOF:{marker}\r\n")?;
        self.send().await?;
        tracing::info!(client = %self.client.address, "exporting a snapshot");
        let now_ms = stores[0].now_ms();
        let snapshot = move |feeds: &mut [Feed], out: &mut dyn Write| {
            Feed::write_snapshot(feeds, now_ms, out)?;
            Ok(out.write_all(marker.as_bytes())?)
        };
        let feeds = self.produce(feeds, snapshot).await?;
        self.stream_changes(&stores, feeds).await
    }

    /// Opens feeds that have every write which was acknowledged before. An error is the reply.
    async fn open_feeds(
        &self,
        slots: Option<SlotSet>,
    ) -> Result<(Vec<Arc<Store>>, Vec<Feed>), String> {
        let route = &self.state.route;
        if route.is_sharded() && slots.is_none() {
            return Err("ERR this node has only a part of a sharded database; run `strandline \
                        export` with the client port of any node"
                .into());
        }

        let (mut left, mut stores, mut feeds) =
            (slots.unwrap_or_else(SlotSet::all), vec![], vec![]);
        loop {
            let Some(slot) = left.iter().next() else { return Ok((stores, feeds)) };
            let store = match route.get().filter(|_| !route.is_sharded()) {
                Some(store) => store.clone(),
                None => route.find(&self.server, slot, Need::Leader).map_err(|miss| miss.text)?,
            };
            if store.group().is_witness() {
                return Err(NO_REPLICA.into());
            }
            self.catch_up(&store).await?;

            // Including `slot` makes the feed fail if that has just left.
            let open =
                store.redis().slots.ownership().map_or_else(SlotSet::all, |it| it.open.clone());
            let slots = left.intersection(&open).union(&SlotSet::range(slot..=slot));
            left = left.difference(&slots);
            let (db, shared) = (store.db().clone(), store.redis().clone());
            let feed = tokio::task::spawn_blocking(move || Feed::open(db, shared, slots)).await;
            feeds.push(match feed.map_err(|error| format!("ERR {error}"))? {
                Ok(feed) => feed,
                Err(error @ FeedError::Moved) => return Err(format!("TRYAGAIN {error}")),
                Err(error) => return Err(format!("ERR {error}")),
            });
            stores.push(store);
        }
    }

    /// Waits until `store` has every write that has been acknowledged. An error is the reply.
    async fn catch_up(&self, store: &Store) -> Result<(), String> {
        match tokio::time::timeout(self.server.write_timeout(), store.group().confirm_read()).await
        {
            Ok(Ok(())) => Ok(()),
            _ => Err("TRYAGAIN this node cannot confirm that its data is up to date".into()),
        }
    }

    async fn stream_changes(
        &mut self,
        stores: &[Arc<Store>],
        mut feeds: Vec<Feed>,
    ) -> Result<(), Ended> {
        let (mut requests, mut pause, mut pinged) =
            (Requests::default(), PAUSE_MIN, Instant::now());
        while self.receive_for(pause, &mut requests).await? {
            // A receiver finds the marker only at the end of what it has received.
            if !requests.has_acknowledged {
                continue;
            }
            let must_acknowledge = std::mem::take(&mut requests.wants_acknowledgement);
            for store in stores.iter().filter(|_| must_acknowledge) {
                self.catch_up(store).await?;
            }

            let (started, now_ms) = (Instant::now(), stores[0].now_ms());
            let changes = move |feeds: &mut [Feed], out: &mut dyn Write| {
                feeds.iter_mut().try_for_each(|feed| feed.write_changes(now_ms, out))
            };
            feeds = self.produce(feeds, changes).await?;
            // A large collection that keeps changing must not take a whole core.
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
        requests: &mut Requests,
    ) -> Result<bool, Ended> {
        let end = tokio::time::Instant::now() + time;
        while tokio::time::Instant::now() < end
            && let Ok(read) =
                tokio::time::timeout_at(end, self.stream.read_buf(&mut requests.bytes)).await
        {
            if !read.is_ok_and(|len| len > 0) {
                return Ok(false);
            }
            loop {
                let mut parser = Parser::new();
                let parsed = parser.parse(&requests.bytes, &Limits::BEFORE_AUTH);
                let len = match parsed.map_err(|error| error.to_string())? {
                    Parsed::Incomplete => break,
                    Parsed::Nothing(len) => len,
                    Parsed::Request(len) => {
                        let args = parser.args(&requests.bytes);
                        requests.has_acknowledged |= args.is(1, "ack");
                        requests.wants_acknowledgement |= args.is(1, "getack");
                        len
                    }
                };
                requests.bytes.drain(..len);
            }
        }
        Ok(true)
    }

    /// Runs `work` on a thread that may wait for the disk, and sends what it writes.
    async fn produce(
        &mut self,
        mut feeds: Vec<Feed>,
        work: impl FnOnce(&mut [Feed], &mut dyn Write) -> Result<(), FeedError> + Send + 'static,
    ) -> Result<Vec<Feed>, Ended> {
        let (sender, mut pieces) = mpsc::channel(2);
        let worker = tokio::task::spawn_blocking(move || -> Result<_, FeedError> {
            let mut out = BufWriter::with_capacity(PIECE_LEN, Pieces(sender));
            work(&mut feeds, &mut out)?;
            out.flush()?;
            Ok(feeds)
        });
        while let Some(piece) = pieces.recv().await {
            self.send_piece(&piece).await?;
        }
        Ok(worker.await??)
    }

    async fn send_piece(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        write_all(&mut self.stream, bytes, self.server.stall_timeout()).await
    }
}
