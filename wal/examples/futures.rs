//! Runs a thousand writers as futures on one thread. No writer blocks while it waits for the disk.
//!
//! The example includes a minimal executor to show that the log works with any runtime.
//!
//! ```text
//! cargo run --release -p strandline-wal --example futures -- [DIR]
//! ```

use std::error::Error;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

use strandline_wal::disk::RealDisk;
use strandline_wal::{Options, Wal};

/// The number of writers, and the number of records that each writes in sequence.
const WRITERS: usize = 1000;
const RECORDS: u32 = 20;

/// A waker that queues the index of its future for polling.
struct QueueWaker(usize, Sender<usize>);

impl Wake for QueueWaker {
    fn wake(self: Arc<Self>) {
        // The receiver is dropped once all futures have finished.
        let _ = self.1.send(self.0);
    }
}

async fn write(wal: Wal, writer: usize) -> strandline_wal::Result<()> {
    for round in 0..RECORDS {
        let record = format!("writer {writer}, record {round}");
        // The record is durable before the next one is submitted.
        wal.submit(&[record.as_bytes()])?.await?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let parent = std::env::args().nth(1).map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = parent.join(format!("strandline-futures-{}", std::process::id()));
    let (wal, _) =
        Wal::open(Arc::new(RealDisk::open(&dir, None)?), &dir.join("log"), Options::default())?;

    let (ready, to_poll) = channel();
    type Writer = Pin<Box<dyn Future<Output = strandline_wal::Result<()>>>>;
    let mut writers: Vec<(Option<Writer>, Waker)> = (0..WRITERS)
        .map(|number| {
            let waker = Waker::from(Arc::new(QueueWaker(number, ready.clone())));
            let future: Writer = Box::pin(write(wal.clone(), number));
            (Some(future), waker)
        })
        .collect();
    (0..WRITERS).try_for_each(|number| ready.send(number))?;
    let mut running = WRITERS;
    while running > 0 {
        let (future, waker) = &mut writers[to_poll.recv()?];
        let Some(unfinished) = future else { continue };
        if let Poll::Ready(result) = unfinished.as_mut().poll(&mut Context::from_waker(waker)) {
            result?;
            *future = None;
            running -= 1;
        }
    }
    let stats = wal.stats();
    println!("{} records are on disk, in {} writes", wal.durable(), stats.syncs);
    wal.close()?;
    std::fs::remove_dir_all(&dir)?;
    Ok(())
}
