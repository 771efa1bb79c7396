//! Passes scripts to the script thread. Those of one pipeline go together, so that they share a sync.

use std::sync::Arc;

use strandline_redis::session::{OwnedArgs, Transaction};
use strandline_redis::slots::Closed;

use crate::connection::proposal::UNKNOWN;
use crate::connection::{Connection, OUTPUT_LEN_MAX};
use crate::routing::Need;
use crate::scripting::{self, Request, Response};

/// Collected scripts are run when there are this many.
const PIPELINE_MAX: usize = 64;

impl Connection {
    fn request(
        &self,
        commands: Vec<(usize, OwnedArgs)>,
        guards: Option<Transaction>,
    ) -> Arc<Request> {
        Arc::new(Request {
            store: self.state.route.get().cloned(),
            commands,
            is_transaction: guards.is_some(),
            watches: guards.filter(|guards| guards.size() > 0),
            protocol: self.state.protocol,
            user: self.state.login.user().cloned(),
        })
    }

    /// Adds an `EVAL` or one of its variants to the scripts that will run together.
    pub(in crate::connection) async fn collect_script(&mut self, args: OwnedArgs) {
        let request = self.request(vec![(self.state.database, args)], None);
        self.scripts.push(request);
        if self.scripts.len() >= PIPELINE_MAX {
            self.run_collected_scripts().await;
        }
    }

    /// Runs the collected scripts in order, and appends their replies to the output.
    pub(in crate::connection) async fn run_collected_scripts(&mut self) {
        let requests = std::mem::take(&mut self.scripts);
        let mut rest = &requests[..];
        while !rest.is_empty() {
            self.forget_state();
            self.send_what_fits();
            if self.output.len() > OUTPUT_LEN_MAX && self.send().await.is_err() {
                // Replies were lost, so no later request may run. Killing the client ends this task.
                self.client.kill();
                return std::future::pending().await;
            }
            let replies = self.run_requests(rest).await;
            rest = &rest[replies.len()..];
            replies.iter().for_each(|reply| self.output.extend_from_slice(reply));
            self.forget_state();
        }
    }

    /// Runs one scripting command, or a transaction with the given `guards`, and returns the reply.
    pub(in crate::connection) async fn run_scripts(
        &mut self,
        commands: Vec<(usize, OwnedArgs)>,
        guards: Option<Transaction>,
    ) -> Vec<u8> {
        let request = self.request(commands, guards);
        self.run_requests(&[request]).await.remove(0)
    }

    /// Returns the replies to the first requests, and at least one. The others have not run.
    async fn run_requests(&mut self, requests: &[Arc<Request>]) -> Vec<Vec<u8>> {
        // A client that has timed out may send a script again, so the first copy must not run much
        // later. One that has only closed its own end gets one write timeout for all these requests.
        let abandoned = async {
            loop {
                tokio::time::sleep(self.server.write_timeout()).await;
                if self.has_closed().await {
                    return requests.iter().map(|_| Response::error(UNKNOWN)).collect();
                }
            }
        };
        let responses: Vec<Response> = tokio::select! {
            biased;
            responses = scripting::run(&self.server, requests) => responses,
            responses = abandoned => responses,
        };
        responses.into_iter().map(|response| self.script_reply(response)).collect()
    }

    fn script_reply(&mut self, response: Response) -> Vec<u8> {
        self.note_write(response.last_write);
        match Closed::parse(&response.reply).filter(|closed| !closed.is_sealed) {
            // A redirection could loop, because the script need not have declared this key.
            Some(Closed { slot, .. }) if self.state.route.is_sharded() => {
                let text = match self.state.route.covers(slot, Need::Replica) {
                    true => Closed { slot, is_sealed: true }.to_string(),
                    false => {
                        "ERR Script attempted to access a non local key in a cluster node".into()
                    }
                };
                self.encode_reply(|reply| reply.error(&text))
            }
            _ => response.reply,
        }
    }
}
