//! Tracks the keys that a client reads, and delivers invalidations to its socket.
//!
//! The connection enters the keys of a read in the [table](strandline_redis::clients::Tracking)
//! before it executes or forwards the read. It takes invalidations from its inbox only where every
//! such read has been answered, so none overtakes its reply. Redirected invalidations take the same
//! way, and go on to the other connection from there.
//!
//! Only a leader knows which keys a script reads, and which client has caused a change. A proxy
//! therefore opens the lanes of a tracking client with its token.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use strandline_redis::clients::Invalidation;
use strandline_redis::commands::{BlockingRequest, Command, Handler, table};
use strandline_redis::resp::{Args, Protocol, Reply};

use crate::clients::ClientState;
use crate::clients::state::tracking::QUEUED_LEN_MAX;
use crate::core::Core;
use crate::core::client::Client;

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
        Invalidation::Keys(keys) => reply.bulks(keys),
        Invalidation::All => reply.null(),
    }
}

impl ClientState {
    /// Returns the token under which the executor reports this client's requests, or 0.
    pub(crate) fn tracking_token(&self) -> u64 {
        let session = &self.session;
        let tracker = session
            .tracker
            .as_ref()
            .filter(|tracker| tracker.caches() || tracker.options.ignores_own);
        tracker.map_or(session.proxied_token, |tracker| tracker.token)
    }

    /// Leaves the table, because the connection is about to close. It can linger for some time.
    pub(crate) fn end_tracking(&mut self, client: &Client) {
        client.inbox.close();
        self.session.tracker = None;
        self.session.report(client);
    }

    /// Enters the keys that a request will read. This is repeated for every attempt. Returns
    /// whether the request needs a new view: an older one could miss a change that was reported
    /// before the keys were entered.
    pub(crate) fn track_request(&mut self, core: &Core, client: &Client, args: Args<'_>) -> bool {
        let Some(command) = table::find_for_client(args.at(0)) else { return false };
        let database = self.session.database(self.database);
        // An invalidation would tell the client about a key that it may not read.
        if command.check_shape(args).is_err() || self.check(command, args, database).is_err() {
            return false;
        }

        let in_transaction = self.is_in_transaction();
        let Some(tracker) = &mut self.session.tracker else { return false };
        let table = tracker.broker.tracking();
        let token = tracker.token;
        let keys_max = core.live.tracked_keys_max.load(Ordering::Relaxed);
        match command.handler {
            // The leader can reply before this node has installed the write, and the client must
            // not find the old value in its cache then.
            Handler::Write { .. }
                if core.role.forwards_writes() && !tracker.options.ignores_own =>
            {
                table.revoke(token, keys_of(command, args));
            }
            Handler::Write { .. } => {}
            _ if !tracker.caches() => {}
            _ if command.name == "exec" && tracker.queued_len > QUEUED_LEN_MAX => {
                client.inbox.push(Invalidation::All);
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
                return true;
            }
        }
        false
    }

    /// Ends the tracking of the current request, which has been answered or has joined a batch.
    pub(crate) fn end_tracked_request(&mut self, client: &Client, args: Args<'_>) {
        if self.is_in_transaction() {
            return;
        }

        let Some(tracker) = &mut self.session.tracker else { return };

        // The invalidation of a read that has blocked may have left before its reply.
        if std::mem::take(&mut tracker.has_sent)
            && tracker.caches()
            && let Some(command) =
                table::find(args.at(0)).filter(|command| command.takes(args.len()))
            && !command.is_write()
            && BlockingRequest::parse(command, args).is_some()
        {
            let keys = keys_of(command, args).map(Arc::from).collect();
            client.inbox.push(Invalidation::Keys(keys));
        }
        tracker.has_exception &= args.is(0, "client");
        tracker.queued = Vec::new();
        tracker.queued_len = 0;
    }

    /// Returns whether the connection can have invalidations that it must pass on.
    fn expects_invalidations(&self) -> bool {
        self.protocol == Protocol::Resp3 || self.session.tracker.is_some() || self.is_listening()
    }

    /// Returns a future that ends when there are invalidations to take.
    pub(crate) fn invalidation_ready(&self, client: &Client) -> impl Future<Output = ()> + use<> {
        let inbox = self.expects_invalidations().then(|| client.inbox.clone());
        poll_fn(move |context| {
            inbox.as_ref().map_or(Poll::Pending, |inbox| inbox.poll_ready(context))
        })
    }

    /// Moves invalidations to the output, or to the connection of `REDIRECT`. Every read that has
    /// entered its keys must have been answered, unless it is blocked.
    pub(crate) fn take_invalidations(
        &mut self,
        core: &Core,
        client: &Client,
        output: &mut Vec<u8>,
    ) {
        if !self.expects_invalidations() {
            return;
        }
        let mut own = client.inbox.take_own();
        let redirected = client.inbox.take_redirected();
        let is_listening = self.is_listening();
        let is_resp3 = self.protocol == Protocol::Resp3;
        let reply = &mut Reply::new(output, self.protocol);
        if is_resp3 || is_listening {
            for message in &redirected {
                write_invalidation(reply, message);
            }
        }
        let Some(tracker) = &mut self.session.tracker else { return };
        if own.is_empty() {
            return;
        }

        tracker.has_sent = true;

        self.login.refresh(&core.users, client);
        let Some(user) = self.login.user() else { return };
        tracker.hide_forbidden_keys(user, self.route.database(), &client.inbox, &mut own);

        // The user may have lost the right to these names in a change that has not arrived yet.
        if !own.is_empty() && !self.login.is_reliable(core) {
            own = vec![Invalidation::All];
        }

        let Some(id) = tracker.options.redirect else {
            if is_resp3 {
                for message in &own {
                    write_invalidation(reply, message);
                }
            }
            return;
        };
        let is_delivered = match &tracker.remote_target {
            Some(target) => target.user == user.name() && target.inbox.redirect(own),
            None => {
                let target = core.clients.get(id).filter(|target| target.is_logged_in_as(user));
                target.is_some_and(|target| target.inbox.redirect(own))
            }
        };
        if !is_delivered {
            tracker.options.is_broken = true;
            self.session.report(client);
            if is_resp3 {
                reply.push(2);
                reply.bulk(b"tracking-redir-broken");
                reply.integer(id.cast_signed());
            }
        }
    }
}
