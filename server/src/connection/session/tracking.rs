//! `CLIENT TRACKING` and its companions, and the delivery of invalidations to the socket.
//!
//! The connection enters the keys of a read in the [table](strandline_redis::session::Tracking)
//! before it executes or forwards the read. It takes invalidations from its inbox only where every
//! such read has been answered, so none overtakes its reply. Redirected invalidations take the same
//! way, and go on to the other connection from there.
//!
//! Only a leader knows which keys a script reads, and which client has caused a change. A proxy
//! therefore sends `CLIENT TRACKING AS token` on the connections that it opens for a tracking client.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use strandline_node::clock::Randomness;
use strandline_redis::commands::{BlockingRequest, Command, Handler, numbers, table};
use strandline_redis::error::{CommandError, Result};
use strandline_redis::resp::{Args, Protocol, Reply, parse_unsigned};
use strandline_redis::session::{Broker, Invalidation};

use crate::cluster::feeds::Feeds;
use crate::commands::Context;
use crate::commands::admin::Next;
use crate::connection::batch::Role;
use crate::connection::{Connection, Step};
use crate::state::routing::NO_REPLICA;

/// The most prefixes of one client, and their greatest length. Every change is compared with them.
const PREFIXES_MAX: usize = 1024;
const PREFIX_LEN_MAX: usize = 4 << 10;
/// The most bytes of keys that are remembered for a transaction. One that reads more invalidates
/// everything.
const QUEUED_LEN_MAX: usize = 8 << 20;

/// The channel on which a RESP2 client receives invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The options of `CLIENT TRACKING ON`, other than the prefixes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The id of the client that receives the invalidations, if it is another one.
    pub redirect: Option<u64>,
    /// Set by `BCAST`.
    pub is_broadcast: bool,
    /// Whether the client of `redirect` has been found to be gone.
    pub is_broken: bool,
    is_opt_in: bool,
    is_opt_out: bool,
    ignores_own: bool,
}

/// The tracking of one connection. Dropping it removes the client from the table.
#[derive(Debug)]
pub(in crate::connection) struct Tracker {
    broker: Arc<Broker>,
    token: u64,
    options: Options,
    prefixes: BTreeSet<Vec<u8>>,
    /// Whether `CLIENT CACHING` applies to the next command or transaction.
    has_exception: bool,
    /// The keys that the open transaction will read, and their size.
    queued: Vec<Vec<u8>>,
    queued_len: usize,
    /// Whether invalidations were sent since the current request began.
    has_sent: bool,
    /// Brings the changes of the groups that have no replica on this node.
    feeds: Option<Arc<Feeds>>,
}

impl Tracker {
    /// Returns whether the client caches the reply to its current command.
    fn caches(&self) -> bool {
        let Options { is_broadcast, is_opt_in, .. } = self.options;
        !is_broadcast && is_opt_in == self.has_exception
    }

    pub(super) fn options(&self) -> Options {
        self.options
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.broker.tracking().leave(self.token);
    }
}

fn error(text: impl std::fmt::Display) -> CommandError {
    CommandError::Other(format!("ERR {text}").into())
}

/// `CLIENT TRACKING ON|OFF [REDIRECT id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub(crate) fn tracking(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    if args.is(2, "as") && args.len() == 4 {
        let token = parse_unsigned(args.at(3)).ok_or(CommandError::Syntax)?;
        context.state.session.proxied_token = token;
        reply.ok();
        return Ok(Next::Continue);
    }

    let (options, prefixes) = parse(context, args)?;
    if args.is(2, "off") {
        context.state.proxy.iter_mut().for_each(|proxy| proxy.set_tracking(args.at(0), None));
        context.state.session.tracker = None;
        context.state.session.report(context.client);
        reply.ok();
        return Ok(Next::Continue);
    }
    if !args.is(2, "on") {
        return Err(CommandError::Syntax.into());
    }
    let (server, state) = (context.server, &mut *context.state);
    let prefixes = check(options, prefixes, state.session.tracker.as_deref())?;
    let needs_feeds = state.proxy.is_some() || !state.route.is_sharded();
    if needs_feeds && server.node().is_none() && state.route.get().is_none_or(|it| it.is_sharded())
    {
        return Err(CommandError::other(NO_REPLICA).into());
    }

    let is_new = state.session.tracker.is_none();
    let tracker = state.session.tracker.get_or_insert_with(|| {
        Box::new(Tracker {
            broker: state.route.broker(server).clone(),
            token: Randomness::new().draw().max(1),
            options,
            prefixes: BTreeSet::new(),
            has_exception: false,
            queued: Vec::new(),
            queued_len: 0,
            has_sent: false,
            feeds: needs_feeds
                .then(|| server.feeds.subscribe(server, state.route.database()))
                .flatten(),
        })
    });
    tracker.options = options;
    tracker.broker.tracking().join(
        tracker.token,
        &context.client.inbox,
        options.ignores_own,
        &prefixes,
    );
    tracker.prefixes.extend(prefixes);
    let token = (options.ignores_own || !options.is_broadcast).then_some(tracker.token);
    state.proxy.iter_mut().for_each(|proxy| proxy.set_tracking(args.at(0), token));
    state.session.report(context.client);

    if is_new {
        return Ok(Next::StartTracking);
    }
    reply.ok();
    Ok(Next::Continue)
}

fn parse(context: &Context<'_>, args: Args<'_>) -> Result<(Options, Vec<Vec<u8>>), CommandError> {
    let (mut options, mut prefixes, mut words) = (Options::default(), Vec::new(), args.from(3));
    while let Some(word) = words.next() {
        match &word.to_ascii_lowercase()[..] {
            b"bcast" => options.is_broadcast = true,
            b"optin" => options.is_opt_in = true,
            b"optout" => options.is_opt_out = true,
            b"noloop" => options.ignores_own = true,
            b"prefix" => prefixes.push(words.next().ok_or(CommandError::Syntax)?.to_vec()),
            b"redirect" => {
                let id = words.next().ok_or(CommandError::Syntax)?;
                if options.redirect.is_some() {
                    return Err(error("A client can only redirect to a single other client"));
                }
                let id = u64::try_from(numbers::integer(id)?).ok();
                let id = id.filter(|id| context.server.clients.get(*id).is_some());
                let missing = || error("The client ID you want redirect to does not exist");
                options.redirect = Some(id.ok_or_else(missing)?);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok((options, prefixes))
}

/// Checks that options fit each other and the `current` ones. Returns the prefixes that are new.
fn check(
    options: Options,
    mut prefixes: Vec<Vec<u8>>,
    current: Option<&Tracker>,
) -> Result<Vec<Vec<u8>>, CommandError> {
    const SWITCH: &str = "before disabling tracking for this client, and then re-enabling it with \
                          a different mode.";
    let Options { is_broadcast, is_opt_in, is_opt_out, .. } = options;
    let before = current.map_or(options, Tracker::options);
    if !is_broadcast && !prefixes.is_empty() {
        return Err(error("PREFIX option requires BCAST mode to be enabled"));
    } else if before.is_broadcast != is_broadcast {
        return Err(error(format_args!("You can't switch BCAST mode on/off {SWITCH}")));
    } else if is_broadcast && (is_opt_in || is_opt_out) {
        return Err(error("OPTIN and OPTOUT are not compatible with BCAST"));
    } else if is_opt_in && is_opt_out {
        return Err(error("You can't specify both OPTIN mode and OPTOUT mode"));
    } else if is_opt_in && before.is_opt_out || is_opt_out && before.is_opt_in {
        return Err(error(format_args!("You can't switch OPTIN/OPTOUT mode {SWITCH}")));
    }

    let existing: Vec<_> = current.iter().flat_map(|tracker| &tracker.prefixes).collect();
    if existing.len() + prefixes.len() > PREFIXES_MAX
        || prefixes.iter().any(|prefix| prefix.len() > PREFIX_LEN_MAX)
    {
        let limit = format!("{PREFIXES_MAX} prefixes of {PREFIX_LEN_MAX} bytes each");
        return Err(error(format_args!("a client can have at most {limit}")));
    }
    for (at, prefix) in prefixes.iter().enumerate() {
        let earlier = existing.iter().map(|other| ("an existing", *other));
        let later = prefixes[at + 1..].iter().map(|other| ("another provided", other));
        let overlaps = |other: &Vec<u8>| other.starts_with(prefix) || prefix.starts_with(other);
        if let Some((kind, other)) = earlier.chain(later).find(|(_, other)| overlaps(other)) {
            return Err(error(format_args!(
                "Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client must \
                 not overlap.",
                prefix.escape_ascii(),
                other.escape_ascii()
            )));
        }
    }
    if is_broadcast && prefixes.is_empty() && !existing.iter().any(|prefix| prefix.is_empty()) {
        prefixes.push(Vec::new());
    }
    Ok(prefixes)
}

/// `CLIENT CACHING YES|NO`
pub(crate) fn caching(context: &mut Context<'_>, args: Args<'_>) -> Result {
    let tracker = context.state.session.tracker.as_mut().ok_or(CommandError::other(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
         OPTOUT mode enabled",
    ))?;
    let (word, mode, is_valid) = match () {
        () if args.is(2, "yes") => ("YES", "OPTIN", tracker.options.is_opt_in),
        () if args.is(2, "no") => ("NO", "OPTOUT", tracker.options.is_opt_out),
        () => return Err(CommandError::Syntax.into()),
    };
    if !is_valid {
        let rule = format!("is only valid when tracking is enabled in {mode} mode.");
        return Err(error(format_args!("CLIENT CACHING {word} {rule}")).into());
    }
    tracker.has_exception = true;
    Ok(())
}

/// Returns the reply to `CLIENT GETREDIR` for a client with these options.
pub(crate) fn redirection(options: Option<Options>) -> i64 {
    options.map_or(-1, |options| options.redirect.map_or(0, u64::cast_signed))
}

/// `CLIENT TRACKINGINFO`
pub(crate) fn describe(context: &Context<'_>, reply: &mut Reply<'_>) {
    let tracker = context.state.session.tracker.as_deref();
    let options = tracker.map(Tracker::options).unwrap_or_default();
    let has_exception = tracker.is_some_and(|tracker| tracker.has_exception);
    let flags = [
        (true, if tracker.is_some() { "on" } else { "off" }),
        (options.is_broadcast, "bcast"),
        (options.is_opt_in, "optin"),
        (options.is_opt_in && has_exception, "caching-yes"),
        (options.is_opt_out, "optout"),
        (options.is_opt_out && has_exception, "caching-no"),
        (options.ignores_own, "noloop"),
        (options.is_broken, "broken_redirect"),
    ];
    let flags = flags.iter().filter(|(is_set, _)| *is_set);
    let prefixes = tracker.iter().flat_map(|tracker| &tracker.prefixes);

    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.clone().count());
    flags.for_each(|(_, name)| reply.bulk(name.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirection(tracker.map(Tracker::options)));
    reply.bulk(b"prefixes");
    reply.array(prefixes.clone().count());
    prefixes.for_each(|prefix| reply.bulk(prefix));
}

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
            feeds.wait_until_open().await;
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
        let (args, login) = (self.parser.args(&self.input[self.taken..]), &self.state.login);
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
                self.view = None;
            }
        }
        None
    }

    /// Ends the tracking of the current request, which has been answered or has joined a batch.
    pub(in crate::connection) fn end_tracked_request(&mut self) {
        if self.state.session.tracker.is_none() || self.is_in_transaction() {
            return;
        }
        let args = self.parser.args(&self.input[self.taken..]);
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
