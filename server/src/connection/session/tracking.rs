//! Tracks the keys that a client reads, and delivers invalidations to its socket.
//!
//! The connection enters the keys of a read in the [table](strandline_redis::session::Tracking)
//! before it executes or forwards the read. It takes invalidations from its inbox only where every
//! such read has been answered, so none overtakes its reply. Redirected invalidations take the same
//! way, and go on to the other connection from there.
//!
//! Only a leader knows which keys a script reads, and which client has caused a change. A proxy
//! therefore sends `CLIENT TRACKING AS token` on the connections that it opens for a tracking client.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use strandline_redis::commands::{BlockingRequest, Command, Handler, table};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::session::Invalidation;

use crate::cluster::feeds;
use crate::commands::session::tracking::QUEUED_LEN_MAX;
use crate::connection::batch::Role;
use crate::connection::{Connection, Step};

/// The channel on which a RESP2 client receives invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

fn keys_of<'a>(command: &Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    command.key_positions(args).map(move |at| args.at(at))
}

fn write_invalidation(reply: &mut Reply<'_>, message: &Invalidation) {
    if reply.protocol() == Protocol::Resp3 {
        reply.push(2);
        reply.bulk(b"invalidate");
    } else {
        reply.array(3);
        reply.bulk(b"message");
        reply.bulk(CHANNEL);
    }
    match message {
        Invalidation::Keys(keys) => {
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
        Invalidation::All => reply.null(),
    }
}

impl Connection {
    /// Ends the `CLIENT TRACKING ON` that has created the tracker. A feed begins by invalidating
    /// everything, which this client need not hear because it has cached nothing yet.
    pub(in crate::connection) async fn start_tracking(&mut self) {
        if let Some(feeds) = self.state.session.tracker.as_ref().and_then(|it| it.feeds.clone()) {
            feeds::wait_until_open(&feeds).await;
        }
        self.client.inbox.take_own();
        Reply::new(&mut self.output, self.state.protocol).ok();
    }

    /// Returns the token under which the executor reports this client's requests, or 0.
    pub(in crate::connection) fn tracking_token(&self) -> u64 {
        let session = &self.state.session;
        let tracker = session.tracker.as_ref().filter(|it| it.caches() || it.options.ignores_own);
        tracker.map_or(session.proxied_token, |it| it.token)
    }

    /// Leaves the table, because the connection is about to close. It can linger for some time.
    pub(in crate::connection) fn end_tracking(&mut self) {
        self.client.inbox.close();
        self.state.session.tracker = None;
        self.state.session.report(&self.client);
    }

    fn is_in_transaction(&self) -> bool {
        self.state.session.in_transaction()
            || self.state.proxy.as_ref().is_some_and(|proxy| proxy.in_transaction())
    }

    /// Enters the keys that the current request will read. This is repeated for every attempt.
    pub(in crate::connection) fn track_request(&mut self) -> Option<Step> {
        self.state.session.tracker.as_ref()?;
        // A blocked client receives invalidations, so no read may wait behind it in the batch.
        if self.batch.roles().last().is_some_and(|role| matches!(role, Role::Blocking { .. })) {
            return Some(Step::CommitFirst);
        }
        let (args, login) = (self.input.args(), &self.state.login);
        let command = table::find_for_client(args.at(0))?;
        let database = self.state.session.database(self.state.database);
        // An invalidation would tell the client about a key that it may not read.
        command.check_shape(args).ok().filter(|()| login.check(command, args, database).is_ok())?;

        let in_transaction = self.is_in_transaction();
        let tracker = self.state.session.tracker.as_mut()?;
        let (table, token) = (tracker.broker.tracking(), tracker.token);
        let keys_max = self.server.live.tracked_keys_max.load(Ordering::Relaxed);
        match command.handler {
            // The leader can reply before this node has installed the write, and the client must
            // not find the old value in its cache then.
            Handler::Write { .. }
                if self.server.node().is_some() && !tracker.options.ignores_own =>
            {
                table.revoke(token, keys_of(command, args));
            }
            Handler::Write { .. } => {}
            _ if !tracker.caches() => {}
            _ if command.name == "exec" && tracker.queued_len > QUEUED_LEN_MAX => {
                self.client.inbox.push(Invalidation::All);
            }
            _ if command.name == "exec" => {
                table.track(token, tracker.queued.iter().map(Vec::as_slice), keys_max);
            }
            _ if !command.has_data() => {}
            _ if in_transaction => {
                for key in keys_of(command, args) {
                    tracker.queued_len += key.len() + size_of::<Vec<u8>>();
                    if tracker.queued_len <= QUEUED_LEN_MAX {
                        tracker.queued.push(key.to_vec());
                    }
                }
            }
            _ => {
                table.track(token, keys_of(command, args), keys_max);
                // An older view could miss a change that was reported before the keys were entered.
                self.reads.release_view();
            }
        }
        None
    }

    /// Ends the tracking of the current request, which has been answered or has joined a batch.
    pub(in crate::connection) fn end_tracked_request(&mut self) {
        if self.state.session.tracker.is_none() || self.is_in_transaction() {
            return;
        }
        let args = self.input.args();
        let Some(tracker) = &mut self.state.session.tracker else { return };

        // The invalidation of a read that has blocked may have left before its reply.
        if std::mem::take(&mut tracker.has_sent)
            && tracker.caches()
            && let Some(command) = table::find(args.at(0)).filter(|it| it.takes(args.len()))
            && !command.is_write()
            && BlockingRequest::parse(command, args).is_some()
        {
            let keys = keys_of(command, args).map(Arc::from).collect();
            self.client.inbox.push(Invalidation::Keys(keys));
        }
        tracker.has_exception &= args.is(0, "client");
        (tracker.queued, tracker.queued_len) = (Vec::new(), 0);
    }

    /// Returns whether the connection can have invalidations that it must pass on.
    fn expects_invalidations(&self) -> bool {
        let state = &self.state;
        state.protocol == Protocol::Resp3 || state.session.tracker.is_some() || state.is_listening()
    }

    /// Returns a future that ends when there are invalidations to take.
    pub(in crate::connection) fn invalidation_ready(&self) -> impl Future<Output = ()> + use<> {
        let inbox = self.expects_invalidations().then(|| self.client.inbox.clone());
        poll_fn(move |context| inbox.as_ref().map_or(Poll::Pending, |it| it.poll_ready(context)))
    }

    /// Moves invalidations to the output, or to the connection of `REDIRECT`. Every read that has
    /// entered its keys must have been answered, unless it is blocked.
    pub(in crate::connection) fn take_invalidations(&mut self) {
        if !self.expects_invalidations() {
            return;
        }
        let (mut own, redirected) =
            (self.client.inbox.take_own(), self.client.inbox.take_redirected());
        let (is_listening, protocol) = (self.state.is_listening(), self.state.protocol);
        let (reply, is_resp3) =
            (&mut Reply::new(&mut self.output, protocol), protocol == Protocol::Resp3);
        if is_resp3 || is_listening {
            redirected.iter().for_each(|message| write_invalidation(reply, message));
        }
        let Some(tracker) = self.state.session.tracker.as_mut().filter(|_| !own.is_empty()) else {
            return;
        };
        tracker.has_sent = true;

        // A prefix can match keys whose names the user must not learn.
        if tracker.options.is_broadcast {
            self.state.login.refresh(&self.server.users, &self.client);
            let user = self.state.login.user();
            own.retain_mut(|message| {
                let Invalidation::Keys(keys) = message else { return true };
                keys.retain(|key| user.is_some_and(|user| user.may_read_key(key)));
                !keys.is_empty()
            });
        }
        let Some(id) = tracker.options.redirect else {
            return own.iter().filter(|_| is_resp3).for_each(|it| write_invalidation(reply, it));
        };
        if !self.server.clients.get(id).is_some_and(|target| target.inbox.redirect(own)) {
            tracker.options.is_broken = true;
            self.state.session.report(&self.client);
            if is_resp3 {
                reply.push(2);
                reply.bulk(b"tracking-redir-broken");
                reply.integer(id.cast_signed());
            }
        }
    }
}
