//! Executes one batch of a client's commands, which the module `plan` has split into requests for
//! single slots.

use std::ops::Range;

use strandline_redis::resp::Args;

use super::forward::{Cluster, Forwarder};
use super::merge::{Merger, ReplyPiece, Shape};
use super::numbered::NumberedWrite;
use super::plan::{Plan, Scope};
use super::request::Request;
use super::resp::{array, encode, last_entry_id, last_entry_request};

/// A long `MGET` is executed in parts of this many requests.
const REQUESTS_MAX: usize = 4096;

/// The plans that were made in one scope, and those of their requests that have not been sent.
pub(super) struct Execution<'a> {
    forwarder: &'a mut Forwarder,
    cluster: &'a Cluster,
    scope: Scope<'a>,
    requests: Vec<Request>,
}

impl<'a> Execution<'a> {
    pub(super) fn new(
        forwarder: &'a mut Forwarder,
        cluster: &'a Cluster,
        scope: Scope<'a>,
    ) -> Self {
        Self { forwarder, cluster, scope, requests: Vec::new() }
    }

    /// Executes plans, each with whether it waits for all before it, and returns their replies.
    pub(super) async fn run_whole(&mut self, plans: Vec<(Plan, bool)>) -> Vec<Vec<u8>> {
        assert!(self.requests.is_empty(), "earlier requests belong to another merger");

        let mut merger = Merger::new(&self.cluster.core.client_memory, None);
        for (plan, must_wait) in plans {
            if must_wait {
                self.flush(&mut merger).await;
            }
            let plan = merger.refusal().filter(|_| must_wait).map_or(plan, Plan::Reply);
            Box::pin(self.add(plan, &mut merger)).await;
        }
        self.flush(&mut merger).await;
        merger.into_rest().into_iter().map(ReplyPiece::into_whole).collect()
    }

    /// Executes the requests that have been added.
    pub(super) async fn flush(&mut self, merger: &mut Merger<'_>) {
        let requests = std::mem::take(&mut self.requests);
        self.forwarder.execute(self.cluster, Some(self.scope.division), requests, merger).await;
    }

    /// Adds the requests of a command, or executes a command that runs alone.
    pub(super) async fn add(&mut self, plan: Plan, merger: &mut Merger<'_>) {
        let shape = match plan {
            Plan::Reply(reply) => Shape::Ready(reply),
            Plan::Single(request) => {
                self.requests.push(request);
                Shape::Whole
            }
            Plan::Split(parts) => {
                let shape = Shape::Sum { parts: parts.len(), is_write: !parts[0].is_read };
                self.requests.extend(parts);
                shape
            }
            Plan::Values(args) => return self.add_values(args.args(), merger).await,
            Plan::Tail { slot, args, keys } => {
                match self.resolve_last_ids(slot, args.args(), keys).await {
                    Ok(request) => {
                        self.requests.push(request);
                        Shape::Whole
                    }
                    Err(reply) => Shape::Ready(reply),
                }
            }
            Plan::Separately(plans) => {
                self.flush(merger).await;
                let replies = self.run_whole(plans).await;
                for reply in &replies {
                    merger.note(reply);
                }
                Shape::Ready(array(replies.iter().map(Vec::as_slice)))
            }
            Plan::Numbered(args) => {
                self.flush(merger).await;
                merger.flush().await;
                let args = args.args();
                let write =
                    NumberedWrite { forwarder: self.forwarder, cluster: self.cluster, args };
                Shape::Ready(Box::pin(write.run()).await)
            }
            Plan::Gather(kind, args) => {
                Shape::Ready(kind.run(self.forwarder, self.cluster, args.args()).await)
            }
            Plan::Watch(request) => {
                Shape::Ready(self.forwarder.watch(self.cluster, self.scope.division, request).await)
            }
            Plan::FailedWatch(reply) => {
                self.forwarder.break_watch();
                Shape::Ready(reply)
            }
            Plan::Unwatch(reply) => {
                self.forwarder.unwatch(false);
                Shape::Ready(reply)
            }
        };

        // No lane has seen this request, and the operator must learn that a client has one.
        if let Shape::Ready(reply) = &shape
            && reply.starts_with(b"-CROSSSLOT")
        {
            self.cluster.core.stats.count_error(&String::from_utf8_lossy(&reply[1..]));
        }
        merger.expect(shape);
    }

    /// Adds the requests of an `MGET`. A long one is executed meanwhile, so that its requests do
    /// not take many times its own size.
    async fn add_values(&mut self, args: Args<'_>, merger: &mut Merger<'_>) {
        let scope = self.scope;
        merger.expect(Shape::Values { parts: scope.runs(args).count(), count: args.len() - 1 });

        for (slot, keys) in scope.runs(args) {
            let words = [0].into_iter().chain(keys).map(|at| args.at(at));
            self.requests.push(Request::read(slot, encode(words)));
            if self.requests.len() >= REQUESTS_MAX {
                self.flush(merger).await;
            }
        }
    }

    /// Replaces each `$` of an `XREAD` by the id of the last entry of its stream, so that the command
    /// can be repeated without skipping entries. An error is returned as its encoded reply.
    async fn resolve_last_ids(
        &mut self,
        slot: u16,
        args: Args<'_>,
        keys: Range<usize>,
    ) -> Result<Request, Vec<u8>> {
        let mut words: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
        for (key_at, id_at) in keys.clone().zip(keys.end..).filter(|(_, at)| args.at(*at) == b"$") {
            let last = Request::read(slot, encode(last_entry_request(args.at(0), args.at(key_at))));
            let division = Some(self.scope.division);
            let reply = self.forwarder.execute_one(self.cluster, division, last).await;
            words[id_at] = last_entry_id(&reply).ok_or_else(|| reply.clone())?.to_vec();
        }

        let bytes = encode(words.iter().map(Vec::as_slice));
        Ok(Request { is_blocking: true, ..Request::read(slot, bytes) })
    }
}
