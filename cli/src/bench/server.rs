//! `strandline bench server`: sends SET commands to a temporary or an existing server.
//!
//! The connections are divided among the threads. With a rate, the requests of one pipeline start
//! together on whichever connection is idle.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use strandline_client::{Connection, Options, Reply};

use super::measure::{self, Counted, Pace, Report, Times};
use super::{ServerArgs, TIMED_DATA_BYTES, to_usize};
use crate::error::{Error, Result};
use crate::harness::access::connect;
use crate::harness::pool::{Pool, Task};
use crate::harness::process::ServerProcess;

/// The number of keys. They are written in scattered order.
const KEYS: u64 = 1 << 20;
/// An odd stride, so that every key is visited.
const STRIDE: u64 = 0x9_e377;
/// How long to wait for outstanding replies at the end.
const LAST_REPLIES: Duration = Duration::from_secs(30);
/// How long to wait for replies before checking the clock.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the benchmark. Fails if the server cannot be started or reached, or refuses a write.
pub(crate) fn run(args: &ServerArgs) -> Result<Report> {
    // Locals drop in reverse order, so the server stops before its directory is removed.
    let temp;
    let node;
    let (address, options) = match &args.connect {
        Some(address) => (address.clone(), args.access.options()?),
        None if args.access.options()?.tls.is_some() => {
            return Err(Error::Usage { reason: "--tls needs --connect".into() });
        }
        None => {
            temp = args.load.common.temp_dir(TIMED_DATA_BYTES)?;
            let mut settings =
                vec!["--durability".to_owned(), args.load.durability.name().to_owned()];
            if let Some(sync_method) = args.load.common.sync_method {
                settings.extend(["--wal-sync-method".to_owned(), sync_method.name().to_owned()]);
            }
            let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let log = temp.path().join("log");
            node = ServerProcess::start(&temp.path().join("node"), any_port, &settings, &log)?;
            (node.address().to_string(), Options::default())
        }
    };

    let mut plan = args.load.plan();
    // A thread without a connection would have nothing to do.
    plan.threads = plan.threads.min(to_usize(args.connections));
    let connections = to_usize(args.connections);
    let value = args.load.value();
    let broken = |source| Error::Connection { address: address.clone(), source };

    let before = counted(connect(&address, &options)?).map_err(broken)?;
    let (times, took) = measure::run(&plan, args.pipeline, &|thread, pace, times| {
        let count = connections / plan.threads + usize::from(thread < connections % plan.threads);
        let mut pool = Pool::open(&address, &options, count)?;
        let asked = vec![VecDeque::new(); count];
        let first_key = u64::try_from(thread).expect("few threads") << 40;
        let mut writer = Writer {
            pace,
            times,
            value: &value,
            pipeline: args.pipeline,
            next_key: first_key,
            asked,
            refusal: None,
        };
        writer.write(&mut pool).map_err(broken)?;
        match writer.refusal {
            Some(refusal) => {
                Err(Error::UnexpectedReply { command: "SET", reply: format!("{refusal:?}") })
            }
            None => Ok(()),
        }
    })?;
    let after = counted(connect(&address, &options)?).map_err(broken)?;

    let counted = before.zip(after).map(|(before, after)| after.since(before));
    let key_bytes = u64::try_from(key(0).len()).expect("keys are short");
    let payload_bytes = times.count().saturating_mul(args.load.value_bytes + key_bytes);
    let facts = vec![
        ("address", address.into()),
        ("threads", plan.threads.into()),
        ("connections", args.connections.into()),
        ("pipeline", args.pipeline.into()),
        ("value_bytes", args.load.value_bytes.into()),
        ("rate", args.load.rate.into()),
        (
            "durability",
            match args.connect {
                Some(_) => serde_json::Value::Null,
                None => args.load.durability.name().into(),
            },
        ),
    ];
    Ok(Report { target: "server", facts, times, took, counted, payload_bytes })
}

/// Returns the counters of the server's log, or `None` if it is not a Strandline server.
fn counted(mut connection: Connection) -> std::io::Result<Option<Counted>> {
    let Reply::Bulk(text) = connection.ask(&[b"INFO", b"all"])? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&text).into_owned();
    let number = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        value.trim().parse().ok()
    };
    let pair = number("log_syncs").zip(number("log_written"));
    Ok(pair.map(|(syncs, device_bytes)| Counted { syncs, device_bytes }))
}

/// Returns the key of a write. All keys have the same length.
fn key(number: u64) -> String {
    format!("key:{:012}", number.wrapping_mul(STRIDE) % KEYS)
}

/// The workload of one thread.
struct Writer<'a> {
    pace: &'a mut Pace,
    times: &'a mut Times,
    value: &'a [u8],
    pipeline: u64,
    next_key: u64,
    /// For each connection, the scheduled starts of its outstanding requests.
    asked: Vec<VecDeque<Instant>>,
    /// The first reply that was not OK.
    refusal: Option<Reply>,
}

impl Writer<'_> {
    fn write(&mut self, pool: &mut Pool) -> std::io::Result<()> {
        while !self.pace.is_over() && self.refusal.is_none() {
            // Without a rate, a new request is sent only after a reply, so wait just for replies.
            let patience = match self.pace.until_due() {
                Duration::ZERO => POLL_INTERVAL,
                time => time.min(POLL_INTERVAL),
            };
            if pool.round(self, patience)? == 0 {
                std::thread::sleep(self.pace.until_due().min(POLL_INTERVAL));
            }
        }
        let over = Instant::now();
        while pool.collect(self, POLL_INTERVAL)? > 0 && over.elapsed() < LAST_REPLIES {}
        Ok(())
    }
}

impl Task for Writer<'_> {
    fn ask(&mut self, connection: usize, out: &mut Connection) -> usize {
        let Some(due) = self.pace.take_due() else { return 0 };
        for _ in 0..self.pipeline {
            out.queue(&[b"SET", key(self.next_key).as_bytes(), self.value]);
            self.next_key += 1;
            self.asked[connection].push_back(due);
        }
        to_usize(self.pipeline)
    }

    fn take(&mut self, connection: usize, reply: Reply) {
        let due = self.asked[connection].pop_front().expect("a reply belongs to a request");
        if reply.is_ok() {
            self.times.note(due)
        } else {
            self.refusal.get_or_insert(reply);
        }
    }
}
