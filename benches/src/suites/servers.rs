//! The `server` and `cluster` suites, which run the stores as separate processes.

use std::path::PathBuf;

use super::{Output, Plan, VALUE_LEN};
use crate::Result;
use crate::peers::is_installed;
use crate::peers::servers::redis::{self, Benchmark, Request};
use crate::peers::servers::{cluster, strandline_binary};
use crate::report::{Row, Subject};

const REDIS: &str = "redis-server";

/// The command, the number of connections and the pipeline depth of each `server` row.
const SERVER_ROWS: [(Request, usize, usize); 5] = [
    (Request::Set, 1, 1),
    (Request::Set, 64, 1),
    (Request::Set, 64, 16),
    (Request::Get, 64, 1),
    (Request::Get, 64, 16),
];

pub(super) fn single_node(plan: &Plan, output: Output<'_>) -> Result<()> {
    let program = match [REDIS, "redis-benchmark"].into_iter().find(|name| !is_installed(name)) {
        Some(missing) => Err(format!("{missing} is not installed")),
        None => binary(plan),
    };
    for (request, connections, pipeline) in SERVER_ROWS {
        let workload = if request == Request::Set { "set" } else { "get" };
        if !plan.filter.selects(workload, REDIS, connections) {
            continue;
        }
        let subject =
            Subject { pipeline: Some(pipeline), ..Subject::new(workload, connections, VALUE_LEN) };
        let shape = redis::Shape {
            request,
            connections: u64::try_from(connections).expect("a usize fits in a u64"),
            pipeline: u64::try_from(pipeline).expect("a usize fits in a u64"),
            value_len: VALUE_LEN,
            duration: plan.duration,
        };
        let start = |program: PathBuf| -> Result<[Benchmark; 2]> {
            Ok([redis::strandline(&program, &plan.dir, shape)?, redis::redis(&plan.dir, shape)?])
        };
        match program.clone().and_then(|path| start(path).map_err(|error| error.to_string())) {
            Ok(mut servers) => {
                let rounds = plan.interleave(&mut servers)?;
                output(Row::timed(subject, &rounds, &rounds.scores[1]));
            }
            Err(reason) => output(Row::skipped(subject, REDIS, reason)),
        }
    }
    Ok(())
}

pub(super) fn cluster(plan: &Plan, output: Output<'_>) -> Result<()> {
    let subjects = [64, 512].map(|connections| Subject::new("set", connections, VALUE_LEN));
    match binary(plan) {
        Ok(program) => cluster::PROGRAM.get_or_init(|| program),
        Err(reason) => {
            output(Row::skipped(subjects[0], "etcd", reason));
            return Ok(());
        }
    };
    for subject in subjects {
        plan.durable_writes(subject, cluster::THREE_NODES, &cluster::peers(), |w| w, output)?;
    }
    Ok(())
}

fn binary(plan: &Plan) -> Result<PathBuf, String> {
    plan.binary.clone().map_or_else(strandline_binary, Ok)
}
