//! A session that has become a feed: entries go to a backup, acknowledgements come back.
//!
//! What is durable is sent, in the order of the log, and nothing else: a backup never has what its
//! primary may lose. The feed keeps nothing of its own: it reads the log, and while it waits for the
//! backup to read, the log waits for it (see [`Replicas`](crate::replicaof::replicas::Replicas)).

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::{Checkpoint, Db, Index};
use strandline_wal::Lsn;
use tokio::io::AsyncReadExt;

use super::Connection;
use super::io::write_all;
use crate::replicaof::frame::{self, Frame};
use crate::replicaof::replicas::{Replicas, Request};
use crate::runtime::server::Server;
use crate::runtime::store::Store;
use strandline_node::clock;
use strandline_redis::resp::Reply;
use strandline_replication::FileOffer;

/// How often a backup hears from its primary, at least.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How often to look whether what was acknowledged from memory has come to the disk: nobody tells.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// About how many bytes are read from the log before they are sent.
const PIECE_LEN: usize = 1 << 20;
/// How many bytes of a copy go at once.
const PART_LEN: usize = 256 << 10;
/// What a backup sends is small.
const INPUT_LEN_MAX: usize = 4096;

/// Why a feed ends.
type Ended = Box<dyn std::error::Error>;

/// Forgets the feed when it ends, however it ends.
struct Registration<'a>(&'a Replicas, u64);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

impl Connection {
    /// Replicas a backup until the connection ends.
    pub(super) async fn stream_to_replica(&mut self, request: Request) {
        // A feed holds up no stop, and is not idle in the sense of `timeout`.
        self.slot.idle.set(true);
        let ended = match request {
            Request::Entries { node, port, from, timeline } => {
                self.stream_entries(node, port, from, timeline).await
            }
            Request::FullSync { node } => self.stream_checkpoint(node).await,
        };
        if let Err(reason) = ended {
            tracing::info!(client = %self.client.address, %reason, "a replica is not fed any more");
        }
    }

    async fn accept(&mut self, text: &str) -> std::io::Result<()> {
        Reply::new(&mut self.output, self.state.protocol).simple(text);
        self.send().await
    }

    async fn stream_entries(
        &mut self,
        node: u128,
        port: u16,
        from: Index,
        timeline: u128,
    ) -> Result<(), Ended> {
        let server = self.server.clone();
        let store = &server.store;
        let before = Index(from.0.saturating_sub(1));
        let known = store.replication().history().at(before).map_or(0, |one| one.id);
        let is_ours = from.0 > 0 && before <= store.db().durable();
        if !is_ours || before > Index(0) && known != timeline {
            self.answer_error("ERR the log has changed meanwhile: ask again");
            self.send().await?;
            return Ok(());
        }
        self.accept("STREAM").await?;
        let replicas = store.replicas();
        let host = self.client.address.ip().to_canonical().to_string();
        replicas.begin(self.client.id, node, host, port, before, store.db().durable());
        let _registration = Registration(replicas, self.client.id);
        server.refresh_admission();
        tracing::info!(client = %self.client.address, port, %from, "feeding a replica");
        let client = self.client.clone();
        let heard = |durable| {
            client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
            replicas.heard(client.id, durable)
        };
        let (input, output) = tokio::io::split(&mut self.stream);
        tokio::select! {
            ended = send_entries(&server, output, from) => ended,
            ended = receive(input, heard) => ended,
        }
    }

    async fn stream_checkpoint(&mut self, node: u128) -> Result<(), Ended> {
        self.accept("FULLSYNC").await?;
        let server = self.server.clone();
        let db = server.store.db().clone();
        // What is in no table comes only later, by the log, and the backup has nothing else meanwhile. A full disk takes no tables:
        // then it has to do without.
        let mut flushing = tokio::task::spawn_blocking(move || db.flush());
        while tokio::time::timeout(HEARTBEAT, &mut flushing).await.is_err() {
            let mut beat = Vec::new();
            Frame::Heartbeat { durable: server.store.db().durable() }.encode(&mut beat);
            write_all(&mut self.stream, &beat, server.stall_timeout()).await?;
        }
        let checkpoint = checkpoint_for(&server.store, node);
        let index = checkpoint.index();
        let history = server.store.replication().history().until(index);
        // A state that is in no table yet is all in the log.
        let files = if index > Index(0) { checkpoint.files() } else { Vec::new() };
        let lens: Vec<u64> = files.iter().map(|file| file.len).collect();
        let named = |file: strandline_engine::CheckpointFile| FileOffer {
            name: file.name,
            len: file.len,
            checksum: file.checksum,
        };
        let files = files.into_iter().map(named).collect();
        let mut bytes = Vec::new();
        Frame::FullSync { index, history, files }.encode(&mut bytes);
        tracing::info!(client = %self.client.address, %index, "sending a copy of the whole state");
        let stalled = server.stall_timeout();
        for (file, len) in lens.into_iter().enumerate() {
            let mut offset = 0;
            while offset < len {
                let rest = usize::try_from(len - offset).unwrap_or(usize::MAX);
                let part = checkpoint.read(file, offset, rest.min(PART_LEN))?;
                let part = part.ok_or("a file of the checkpoint is shorter than it says")?;
                Frame::Part { file, offset, bytes: part }.encode(&mut bytes);
                offset += u64::try_from(part.len())?;
                if bytes.len() >= PART_LEN {
                    write_all(&mut self.stream, &bytes, stalled).await?;
                    bytes.clear();
                    self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
                    // Other sessions of this thread have their turn.
                    tokio::task::yield_now().await;
                }
            }
        }
        Frame::FullSyncEnd.encode(&mut bytes);
        write_all(&mut self.stream, &bytes, stalled).await?;
        // The backup ends the connection when it has everything.
        while self.stream.read(&mut [0; 64]).await? > 0 {}
        Ok(())
    }
}

/// The state as far as it is in tables. The log behind it is kept for `node` from now on: what is written while
/// the copy travels is what it asks for next.
fn checkpoint_for(store: &Store, node: u128) -> Checkpoint {
    let (db, replicas) = (store.db(), store.replicas());
    loop {
        let checkpoint = db.checkpoint();
        let index = checkpoint.index();
        replicas.expect(node, index);
        db.keep_from(replicas.needed());
        // Else a flush has let go of it just before.
        if db.log().first().0 <= index.0 + 1 {
            return checkpoint;
        }
    }
}

/// Sends what becomes durable.
async fn send_entries(
    server: &Server,
    mut output: impl tokio::io::AsyncWrite + Unpin,
    from: Index,
) -> Result<(), Ended> {
    let (store, stalled) = (&server.store, server.stall_timeout());
    let db = store.db();
    let mut reader = db.log().reader(Lsn(from.0));
    let mut bytes = Vec::new();
    loop {
        let moved = store.group().progress();
        tokio::pin!(moved);
        // Registered before the log is read, so that nothing is missed in between.
        moved.as_mut().enable();
        bytes.clear();
        while bytes.len() < PIECE_LEN
            && let Some(records) = reader.next_records()?
        {
            encode_records(server, &records, &mut bytes)?;
        }
        let has_more = bytes.len() >= PIECE_LEN;
        if bytes.is_empty() {
            Frame::Heartbeat { durable: db.durable() }.encode(&mut bytes);
        }
        write_all(&mut output, &bytes, stalled).await?;
        if has_more {
            tokio::task::yield_now().await;
            continue;
        }
        // Nothing more: a beat says so after a while.
        let _ = tokio::time::timeout(pause(db), moved).await;
    }
}

/// How long to wait for somebody who tells that there is more.
fn pause(db: &Db) -> Duration {
    if db.durable() < db.applied() { POLL_INTERVAL } else { HEARTBEAT }
}

/// Appends records as frames, each timeline announced where it begins.
fn encode_records(
    server: &Server,
    records: &strandline_wal::Records,
    bytes: &mut Vec<u8>,
) -> Result<(), Ended> {
    let mut list = Vec::new();
    for record in records.iter() {
        let (lsn, record) = record.map_err(|refusal| refusal.to_string())?;
        list.push((Index(lsn.0), record.payload));
    }
    let history = server.store.replication().history();
    let mut rest = &list[..];
    while let Some((first, _)) = rest.first() {
        if let Some(timeline) = history.at(*first).filter(|one| one.first == *first) {
            Frame::Timeline(timeline).encode(bytes);
        }
        let end = history.next_after(*first).map_or(u64::MAX, |next| next.first.0);
        let mut len = 0;
        let fits = |(index, payload): &&(Index, &[u8])| {
            len += payload.len();
            index.0 < end && (index == first || len <= PIECE_LEN)
        };
        let count = rest.iter().take_while(fits).count();
        frame::encode_entries(bytes, *first, rest[..count].iter().map(|(_, payload)| *payload));
        rest = &rest[count..];
    }
    Ok(())
}

/// Takes what the backup says of itself; `heard` says whether it still counts.
async fn receive(
    mut input: impl tokio::io::AsyncRead + Unpin,
    heard: impl Fn(Index) -> bool,
) -> Result<(), Ended> {
    let mut bytes = Vec::new();
    loop {
        if input.read_buf(&mut bytes).await? == 0 {
            return Err("it has closed the connection".into());
        }
        while let Some(header) = bytes.first_chunk() {
            let len = frame::body_len(header)? + frame::HEADER_LEN;
            if len > INPUT_LEN_MAX {
                return Err("a frame that is too long".into());
            }
            if bytes.len() < len {
                break;
            }
            let Frame::Durable(index) = frame::decode(&bytes[..len])? else {
                return Err("a frame that does not belong here".into());
            };
            if !heard(index) {
                return Err("another connection replicas it".into());
            }
            bytes.drain(..len);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::{Batch, DbOptions, Durability, KeyspaceId};
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    /// With `appendfsync everysec` a backup was sent a write up to a second after it had come to the disk, and `WAIT` gave up.
    #[test]
    fn what_comes_to_the_disk_later_is_looked_for() {
        let disk = SimulatedDisk::new(1);
        let store = Store::open_on(disk, Path::new("/node"), DbOptions::default()).unwrap();
        let db = store.db();
        assert_eq!(pause(db), HEARTBEAT);
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", b"value").unwrap();
        let index = db.write(&batch, Durability::Memory).unwrap();
        assert_eq!(pause(db), POLL_INTERVAL);
        store.group().wait_durable(index).unwrap();
        assert_eq!(pause(db), HEARTBEAT);
        store.close().unwrap();
    }
}
