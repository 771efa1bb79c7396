//! The primary's side of a replication stream: a client connection that sends entries and receives
//! acknowledgements.
//!
//! Only durable entries are sent, so a replica never has an entry that its primary could lose. The
//! stream has no backlog buffer. It reads the log, which is retained for the [`Replicas`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::{Checkpoint, Engine, Index};
use strandline_node::platform::{clock, task};
use strandline_redis::clients::ReplicaFeed;
use strandline_wal::Lsn;
use tokio::io::AsyncReadExt;

use crate::clients::takeover::{Ended, Socket, Streaming, Takeover, write_all};
use crate::core::Core;
use crate::replicaof::frame::{self, Frame};
use crate::replicaof::store::replicas::Replicas;
use crate::replicaof::store::{StandaloneStore, full_sync};

/// The longest interval between frames.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How often to check whether entries acknowledged from memory have become durable. There is no
/// notification for that.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// About this many bytes are read from the log and sent at a time.
const PIECE_LEN: usize = 1 << 20;
/// The size of one part of a checkpoint file.
const PART_LEN: usize = 256 << 10;
/// The longest frame that is accepted from a replica.
const INPUT_LEN_MAX: usize = 4096;

/// Marks the replica as disconnected when it is dropped.
struct Registration<'a>(&'a Replicas, u64);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

/// A replica's request for a stream.
pub(crate) enum Request {
    /// Asks for the entries from an index on.
    Entries(Subscription),
    /// Asks for a checkpoint, for the replica with this node id.
    FullSync(u128),
}

/// A replica and the end of its log.
pub(crate) struct Subscription {
    /// The replica's node id.
    pub(crate) node: u128,
    /// Its `replica-announce-ip`, if that is set.
    pub(crate) host: Option<String>,
    /// Its port for clients.
    pub(crate) port: u16,
    /// The first entry that it lacks.
    pub(crate) from: Index,
    /// The timeline of the preceding entry.
    pub(crate) timeline: u128,
}

/// A stream that a replica has asked for.
pub(crate) struct ReplicaStream {
    pub(crate) store: Arc<StandaloneStore>,
    pub(crate) request: Request,
}

impl Takeover for ReplicaStream {
    fn run(self: Box<Self>, socket: Socket<'_>) -> Streaming<'_> {
        Box::pin(async move {
            match self.request {
                Request::Entries(subscription) => {
                    stream_entries(socket, &self.store, subscription).await
                }
                Request::FullSync(node) => stream_checkpoint(socket, &self.store, node).await,
            }
        })
    }
}

async fn stream_entries(
    mut socket: Socket<'_>,
    store: &StandaloneStore,
    subscription: Subscription,
) -> Result<(), Ended> {
    let Subscription { node, host, port, from, timeline } = subscription;
    let Socket { core, client, .. } = socket;
    let before = Index(from.0.saturating_sub(1));
    let known = store.replication().history().at(before).map_or(0, |one| one.id);
    let is_ours = from.0 > 0 && before <= store.engine().durable();
    if !is_ours || before > Index(0) && known != timeline {
        core.stats.refused_syncs.fetch_add(1, Ordering::Relaxed);
        let text = "ERR the log has changed meanwhile: ask again";
        return Ok(socket.reply(|reply| reply.error(text)).await?);
    }
    if let Err(error) = store.replication().note_replica() {
        tracing::debug!(%error, "cannot save the replication state");
    }

    let feed = ReplicaFeed::new(store.redis().broker.clone(), client.id);
    core.stats.partial_syncs.fetch_add(1, Ordering::Relaxed);
    socket.reply(|reply| reply.simple("STREAM")).await?;
    let replicas = store.replicas();
    let host = host.unwrap_or_else(|| client.address.ip().to_canonical().to_string());
    replicas.begin(client.id, node, host, port, before, store.engine().durable());
    let _registration = Registration(replicas, client.id);
    store.refresh_admission(core);
    tracing::info!(client = %client.address, port, %from, "streaming to a replica");

    let heard = |durable| {
        client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        replicas.heard(client.id, durable)
    };
    let (input, output) = tokio::io::split(&mut *socket.stream);
    tokio::select! {
        ended = send_entries(core, store, output, from, &feed) => ended,
        ended = receive(input, heard) => ended,
    }
}

async fn stream_checkpoint(
    mut socket: Socket<'_>,
    store: &StandaloneStore,
    node: u128,
) -> Result<(), Ended> {
    let Socket { core, client, .. } = socket;
    core.stats.full_syncs.fetch_add(1, Ordering::Relaxed);
    socket.reply(|reply| reply.simple("FULLSYNC")).await?;
    let db = store.engine().clone();
    // Flush first, so that the checkpoint is recent and the replica has less log to fetch
    // afterwards. If the disk is full, the older checkpoint will do.
    let mut flushing = task::spawn_blocking(move || db.flush());
    while tokio::time::timeout(HEARTBEAT, &mut flushing).await.is_err() {
        let mut beat = Vec::new();
        Frame::Heartbeat { durable: store.engine().durable() }.encode(&mut beat);
        socket.send(&beat).await?;
    }

    let checkpoint = checkpoint_for(store, node);
    let index = checkpoint.index();
    let history = store.replication().history().until(index);
    let files = full_sync::offers(&checkpoint);
    let lens: Vec<u64> = files.iter().map(|file| file.len).collect();
    let mut bytes = Vec::new();
    Frame::FullSync { index, history, files }.encode(&mut bytes);
    tracing::info!(client = %client.address, %index, "starting a full sync");

    let mut pacer = store.engine().pacer().urgent();
    for (file, len) in lens.into_iter().enumerate() {
        let mut offset = 0;
        while offset < len {
            if let Some(pause) = pacer.pause() {
                tokio::time::sleep(pause).await;
            }
            let wanted = usize::try_from(len - offset).unwrap_or(usize::MAX).min(PART_LEN);
            let part = pacer.run(wanted, || checkpoint.read(file, offset, wanted))?;
            let part = part.ok_or("a checkpoint file is shorter than announced")?;
            Frame::Part { file, offset, bytes: &part }.encode(&mut bytes);
            offset += u64::try_from(part.len())?;
            store.replicas().count_sent(node, u64::try_from(part.len())?);
            if bytes.len() >= PART_LEN {
                socket.send(&bytes).await?;
                bytes.clear();
                client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
                // Let the other connections of this thread run.
                tokio::task::yield_now().await;
            }
        }
    }
    Frame::FullSyncEnd.encode(&mut bytes);
    socket.send(&bytes).await?;
    // The replica closes the connection once it has everything.
    while socket.stream.read(&mut [0; 64]).await? > 0 {}
    Ok(())
}

/// Pins a checkpoint, and retains the log after it for `node`, which will ask for that next.
fn checkpoint_for(store: &StandaloneStore, node: u128) -> Checkpoint {
    let db = store.engine();
    let replicas = store.replicas();
    loop {
        let checkpoint = db.checkpoint();
        let index = checkpoint.index();
        replicas.expect(node, index, checkpoint.files().iter().map(|file| file.len).sum());
        db.keep_from(replicas.needed());
        // Otherwise a flush trimmed the log just before it was retained.
        if db.log().first().0 <= index.0 + 1 {
            return checkpoint;
        }
    }
}

/// Sends entries as they become durable, and the broadcasts between them.
async fn send_entries(
    core: &Core,
    store: &StandaloneStore,
    mut output: impl tokio::io::AsyncWrite + Unpin,
    from: Index,
    feed: &ReplicaFeed,
) -> Result<(), Ended> {
    let stalled = core.stall_timeout();
    let db = store.engine();
    let mut reader = db.log().reader(Lsn(from.0));
    let mut bytes = Vec::new();
    let mut sent_path = String::new();
    let gaps = || store.replication().message_gaps.load(Ordering::Relaxed);
    let mut sent_gaps = gaps();
    loop {
        let moved = store.group().progress();
        tokio::pin!(moved);
        // Register for notification before reading the log, so that no entry is missed.
        moved.as_mut().enable();
        bytes.clear();

        // A server above may have restarted or changed its role. The replica needs to know that to
        // recognize a cycle.
        let path = store.replication().path(&core.run_id);
        if path != sent_path {
            Frame::Path(&path).encode(&mut bytes);
            sent_path = path;
        }

        while bytes.len() < PIECE_LEN
            && let Some(records) = reader.next_records()?
        {
            encode_records(store, &records, &mut bytes)?;
        }
        let has_more = bytes.len() >= PIECE_LEN;

        // This has every broadcast that precedes one of the entries. The replica keeps those that
        // follow one until it has installed it.
        let mut broadcasts = Vec::new();
        let taken = feed.take().ok_or("the replica is too slow for the published messages")?;

        // The replica has missed what this node has. It must learn that before any later message.
        let now_gaps = gaps();
        if std::mem::replace(&mut sent_gaps, now_gaps) != now_gaps {
            Frame::Path(&sent_path).encode(&mut broadcasts);
        }
        for broadcast in taken {
            Frame::Broadcast(&broadcast).encode(&mut broadcasts);
        }
        if !broadcasts.is_empty() {
            write_all(&mut output, &broadcasts, stalled).await?;
        } else if bytes.is_empty() {
            Frame::Heartbeat { durable: db.durable() }.encode(&mut bytes);
        }
        write_all(&mut output, &bytes, stalled).await?;
        if has_more {
            tokio::task::yield_now().await;
            continue;
        }
        // If nothing new arrives in time, the next round sends a heartbeat.
        tokio::select! {
            _ = tokio::time::timeout(pause(db), moved) => {}
            () = std::future::poll_fn(|context| feed.poll_ready(context)) => {}
        }
    }
}

/// How long to wait for a notification before reading the log again.
fn pause(db: &Engine) -> Duration {
    if db.durable() < db.applied() { POLL_INTERVAL } else { HEARTBEAT }
}

/// Encodes records as frames, and announces each timeline before its first entry.
fn encode_records(
    store: &StandaloneStore,
    records: &strandline_wal::Records,
    bytes: &mut Vec<u8>,
) -> Result<(), Ended> {
    let mut list = Vec::new();
    for record in records.iter() {
        let (lsn, record) = record.map_err(|refusal| refusal.to_string())?;
        list.push((Index(lsn.0), record.payload));
    }
    let history = store.replication().history();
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

/// Receives acknowledgements. `heard` records one, and returns false if this connection has been
/// superseded.
async fn receive(
    mut input: impl tokio::io::AsyncRead + Unpin,
    heard: impl Fn(Index) -> bool,
) -> Result<(), Ended> {
    let mut bytes = Vec::new();
    loop {
        if input.read_buf(&mut bytes).await? == 0 {
            return Err("the replica has closed the connection".into());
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
                return Err("an unexpected frame".into());
            };
            if !heard(index) {
                return Err("a newer connection has superseded this one".into());
            }
            bytes.drain(..len);
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Durability, KeyspaceId};

    use super::*;
    use crate::fixture;

    /// With `appendfsync everysec`, a durable write used to be sent up to a second late, and `WAIT`
    /// timed out.
    #[test]
    fn entries_acknowledged_from_memory_are_polled_until_durable() {
        let store = fixture::standalone_store(SimulatedDisk::new(1));
        let db = store.engine();
        assert_eq!(pause(db), HEARTBEAT);
        let batch = fixture::put(KeyspaceId::DEFAULT, b"key", b"value");
        let index = db.write(&batch, Durability::Memory).unwrap();
        assert_eq!(pause(db), POLL_INTERVAL);
        store.group().wait_durable(index).unwrap();
        assert_eq!(pause(db), HEARTBEAT);
        store.close().unwrap();
    }
}
