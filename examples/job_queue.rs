//! A replicated job queue that finishes every job exactly once while its nodes are killed.
//!
//! ```text
//! cargo run --release --features replicated,typed --example job_queue
//! ```
//!
//! Each of three processes is a node and a worker. A worker leases a job, works on it, and records
//! the result if it still holds the lease. The job of a dead worker is free once its lease expires.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::replicated::NodeOptions;
use strandline::{Db, Error, Keyspace, Readable, Result, Transaction};

const JOBS: u64 = 60;
const LEASE: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Job {
    priority: u8,
    /// How often the job was finished.
    results: u32,
}

struct Queue {
    jobs: Keyspace<u64, Job>,
    /// The unfinished jobs, by priority and id.
    waiting: Keyspace<(u8, u64), ()>,
    /// The worker that has each job.
    leases: Keyspace<u64, u32>,
}

impl Queue {
    fn open(db: &Db) -> Result<Queue> {
        Ok(Queue {
            jobs: db.typed_keyspace("jobs")?,
            waiting: db.typed_keyspace("waiting")?,
            leases: db.expiring_keyspace("leases")?,
        })
    }

    fn submit(&self, tx: &mut Transaction, id: u64, priority: u8) -> Result<()> {
        if tx.view(&self.jobs).contains_key(id)? {
            return Ok(());
        }
        tx.put(&self.jobs, id, Job { priority, results: 0 })?;
        tx.put(&self.waiting, (priority, id), ())
    }

    fn lease(&self, tx: &mut Transaction, worker: u32) -> Result<Option<u64>> {
        for key in tx.iter(&self.waiting).keys() {
            let (_, id) = key?;
            if tx.get(&self.leases, id)?.is_none() {
                return tx.put_with_ttl(&self.leases, id, worker, LEASE).map(|()| Some(id));
            }
        }
        Ok(None)
    }

    fn finish(&self, tx: &mut Transaction, worker: u32, id: u64) -> Result<()> {
        let is_held = tx.get(&self.leases, id)? == Some(worker);
        let Some(job) = tx.get(&self.jobs, id)? else { return Ok(()) };
        if !is_held {
            return Ok(());
        }

        tx.delete(&self.leases, id)?;
        tx.delete(&self.waiting, (job.priority, id))?;
        tx.put(&self.jobs, id, Job { results: job.results + 1, ..job })
    }
}

/// Works until no job is waiting, and returns how many were finished exactly once.
fn work(db: &Db) -> Result<u64> {
    let (queue, worker) = (Queue::open(db)?, std::process::id());

    // Every worker submits all jobs. `submit` skips those that exist.
    db.transact(|tx| {
        for id in 0..JOBS {
            queue.submit(tx, id, (id % 3) as u8)?;
        }
        Ok::<_, strandline::Error>(())
    })?;

    while queue.waiting.first()?.is_some() {
        let leased = db.transact(|tx| queue.lease(tx, worker))?;
        if let Some(id) = leased {
            println!("working on job {id}");
        }

        // This stands for the work on a job. Without a job, it is the pause before the next try.
        std::thread::sleep(Duration::from_millis(20));
        if let Some(id) = leased {
            db.transact(|tx| queue.finish(tx, worker, id))?;
        }
    }
    queue.jobs.iter().map(|job| Ok(u64::from(job?.1.results == 1))).sum()
}

/// Runs a node until its standard input is closed. The others may need its vote after it is done.
fn run_node(address: &str, peers: &str, dir: &str) -> Result<()> {
    let db = Db::options().replicated(NodeOptions::new(address, peers)).open(dir)?;
    let finished = loop {
        match work(&db) {
            // Each step checks whether it has been done, so it is safe to repeat.
            Err(error) if error.is_retryable() || matches!(error, Error::Unknown) => {}
            finished => break finished?,
        }
    };
    println!("done: {finished}");
    for _line in std::io::stdin().lines() {}
    db.close()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // With arguments, this process is one of the nodes that the code below starts.
    if let [address, peers, dir] = &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        return Ok(run_node(address, peers, dir)?);
    }
    let (dir, program) = (tempfile::tempdir()?, std::env::current_exe()?);
    let listeners = (0..3).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners = listeners.collect::<std::io::Result<Vec<_>>>()?;
    let addresses = listeners.into_iter().map(|port| Ok(port.local_addr()?.to_string()));
    let addresses = addresses.collect::<std::io::Result<Vec<_>>>()?;
    let peers = addresses.join(",");

    let start = |id: usize| -> std::io::Result<_> {
        let mut command = Command::new(&program);
        command.arg(&addresses[id - 1]).arg(&peers).arg(dir.path().join(id.to_string()));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        Ok((child, lines))
    };
    let mut nodes = [start(1)?, start(2)?, start(3)?];

    for (id, (child, lines)) in (1..).zip(&mut nodes) {
        println!("killing node {id} after {:?}", lines.next().ok_or("a node has failed")??);
        child.kill().and_then(|()| child.wait())?;
        (*child, *lines) = start(id)?;
    }

    for (_, lines) in &mut nodes {
        let done = lines.map_while(Result::ok).find(|line| line.starts_with("done"));
        assert_eq!(done, Some(format!("done: {JOBS}")), "a job was lost or repeated");
    }
    println!("all {JOBS} jobs were finished exactly once");
    for (mut child, _) in nodes {
        // `wait` closes the child's standard input, which ends the node.
        child.wait()?;
    }
    Ok(())
}
