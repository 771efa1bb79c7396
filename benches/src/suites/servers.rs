//! The `server` and `cluster` suites, which run the stores as separate processes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::{Output, Plan, VALUE_LEN};
use crate::peers::is_installed;
use crate::peers::servers::cluster;
use crate::peers::servers::redis::Request::{self, Jobs, Mixed, Pop, Read, Write};
use crate::peers::servers::redis::{self, PEERS};
use crate::report::{Row, Subject};

const SET: &str = "set key:# *";
const LPUSH: &str = "lpush list *";
const MIXED: &[&str] = &[
    SET,
    "get key:#",
    "multi",
    "incr counter",
    "hset hash field:# *",
    "exec",
    "eval return(redis.call('incr',KEYS[1])) 1 counter",
    LPUSH,
    "brpop list 1",
];

/// Numbers of connections, each with a pipeline depth.
type Loads = &'static [(usize, usize)];
const MANY: Loads = &[(64, 1), (64, 16)];

/// The workloads of the `server` suite.
const SERVER_ROWS: [(&str, Request, Loads); 11] = [
    ("set", Write(SET), &[(1, 1), (64, 1), (64, 16)]),
    ("get", Read("get key:#", SET), MANY),
    ("lpush", Write(LPUSH), MANY),
    ("rpop", Pop("rpop list", LPUSH), MANY),
    ("hset", Write("hset hash field:# *"), MANY),
    ("sadd", Write("sadd set member:#"), MANY),
    ("zadd", Write("zadd zset # member:#"), MANY),
    ("xadd", Write("xadd stream * field *"), MANY),
    ("set-get", Mixed(&[SET, "get key:#"]), &[(1, 100)]),
    // 99 is a multiple of the nine commands in `MIXED`.
    ("mixed", Mixed(MIXED), &[(1, 99)]),
    ("bullmq", Jobs, &[(32, 1)]),
];

/// The workloads of the `cluster` suite, with their connections and their writes per second. `None`
/// means as many as possible.
const CLUSTER_ROWS: [(&str, usize, Option<u32>); 5] = [
    ("set", 1, None),
    ("set", 64, None),
    ("set", 512, None),
    ("set-at-1000", 64, Some(1000)),
    ("set-at-8000", 64, Some(8000)),
];

pub(super) fn single_node(plan: &Plan, output: Output<'_>) -> Result<()> {
    let program = binary(plan);
    for (workload, request, loads) in SERVER_ROWS {
        for &(connections, pipeline) in loads {
            let subject = Subject {
                pipeline: Some(pipeline),
                ..Subject::new(workload, connections, VALUE_LEN)
            };
            let shape = redis::Shape {
                request,
                connections: connections as u64,
                pipeline: pipeline as u64,
                value_len: VALUE_LEN,
                duration: plan.duration(),
            };
            compare(plan, &program, subject, shape, output)?;
        }
    }
    Ok(())
}

/// Measures one load against each selected peer.
fn compare(
    plan: &Plan,
    program: &Result<PathBuf, String>,
    subject: Subject,
    shape: redis::Shape,
    output: Output<'_>,
) -> Result<()> {
    let is_selected = |peer: &&str| plan.filter.selects(&subject, peer);
    let mut servers = Vec::new();
    for peer in PEERS.into_iter().filter(is_selected) {
        let started = match (missing_program(peer, shape.request), program) {
            (Some(name), _) => Err(format!("{name} is not installed")),
            (None, Err(reason)) => Err(reason.clone()),
            (None, Ok(_)) => {
                redis::peer(peer, &plan.dir, shape).map_err(|error| format!("{error:#}"))
            }
        };
        match started {
            Ok(server) => servers.push(server),
            Err(reason) => output(Row::skipped(subject, peer, reason)),
        }
    }
    let Some(program) = program.as_ref().ok().filter(|_| !servers.is_empty()) else {
        return Ok(());
    };

    servers.insert(0, redis::strandline(program, &plan.dir, shape)?);
    let rounds = plan.interleave(&mut servers)?;
    for score in &rounds.scores[1..] {
        output(Row::timed(subject, &rounds, score));
    }
    Ok(())
}

fn missing_program(peer: &'static str, request: Request) -> Option<&'static str> {
    match request {
        _ if !is_installed(peer) => Some(peer),
        Mixed(_) => None,
        Jobs => (!redis::has_bullmq()).then_some("BullMQ"),
        _ => Some("redis-benchmark").filter(|name| !is_installed(name)),
    }
}

pub(super) fn cluster(plan: &Plan, delay_ms: Option<u32>, output: Output<'_>) -> Result<()> {
    if let Some(delay_ms) = delay_ms {
        cluster::ROUND_TRIP.get_or_init(|| Duration::from_millis(delay_ms.into()));
    }

    let subjects = CLUSTER_ROWS.map(|(workload, connections, rate)| Subject {
        rate,
        delay_ms,
        ..Subject::new(workload, connections, VALUE_LEN)
    });
    match binary(plan) {
        Ok(program) => cluster::PROGRAM.get_or_init(|| program),
        Err(reason) => {
            output(Row::skipped(subjects[0], "floor", reason));
            return Ok(());
        }
    };
    for subject in subjects {
        let peers = cluster::peers(subject.concurrency);
        plan.durable_writes(subject, cluster::THREE_NODES, &peers, |w| w, output)?;
    }
    failover(plan, Subject { delay_ms, ..Subject::new("failover", 1, 0) }, output)
}

fn failover(plan: &Plan, subject: Subject, output: Output<'_>) -> Result<()> {
    if !plan.filter.selects(&subject, "etcd") {
        return Ok(());
    }

    output(if is_installed("etcd") {
        let rounds = plan.interleave(&mut cluster::Failover::contestants(&plan.dir))?;
        Row::counted(subject, &rounds, &rounds.scores[1], "ms without a write")
    } else {
        Row::skipped(subject, "etcd", "etcd is not installed")
    });
    Ok(())
}

fn binary(plan: &Plan) -> Result<PathBuf, String> {
    plan.binary().map_err(|error| format!("{error:#}"))
}
