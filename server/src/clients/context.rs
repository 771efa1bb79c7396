//! The state of a connection that its commands read and change.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::NodeId;
use strandline_node::logins::{Attempt, Verdict};
use strandline_redis::acl::{Denied, Selected};
use strandline_redis::commands::{Command, Trait};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Protocol};

use super::state::Session;
use crate::core::client::Client;
use crate::core::routing::Route;
use crate::core::routing::peers::KeyCounts;
use crate::core::stats::figures::Figures;
use crate::core::{Core, auth};
use crate::proxy::{Proxy, Stamp};

/// Whether a client wants replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    /// Send all replies.
    #[default]
    On,
    /// Send no replies.
    Off,
    /// Skip the next reply.
    SkipNext,
}

/// The state of a connection that is a lane of a proxy.
#[derive(Debug, Default)]
pub(crate) struct LaneState {
    /// The node of its client, if that is another one.
    pub(crate) peer: Option<NodeId>,
    /// The stamp of the current request.
    pub(crate) stamp: Option<Stamp>,
    /// Whether any of its requests has been a repetition.
    pub(crate) has_repeated: bool,
    /// Whether it must end before its next request, because the last one has left no receipt.
    pub(crate) must_end: bool,
}

impl LaneState {
    /// Returns whether its client is on another node.
    pub(crate) fn is_remote(&self) -> bool {
        self.peer.is_some()
    }

    /// Returns whether an earlier attempt at the current request may have been executed.
    pub(crate) fn is_repeated(&self) -> bool {
        self.stamp.is_some_and(|stamp| stamp.is_repeated)
    }
}

/// The settings that a client has chosen for its connection.
#[derive(Debug, Default)]
pub(crate) struct ClientState {
    /// The selected database.
    pub(crate) database: usize,
    /// The named database, and the store of the current command.
    pub(crate) route: Route,
    /// The RESP version.
    pub(crate) protocol: Protocol,
    /// The user that it has authenticated as.
    pub(crate) login: auth::Login,
    /// How long the reply to the current request must be withheld, if that is a login.
    pub(crate) login_delay: Option<Duration>,
    /// Set by `CLIENT REPLY`.
    pub(crate) reply_mode: ReplyMode,
    /// Whether `READONLY` has allowed bounded-stale reads.
    pub(crate) reads_stale: bool,
    /// The transaction and the subscriptions.
    pub(crate) session: Session,
    /// Whether the client is connected to `forward-port`.
    pub(crate) is_forward_port: bool,
    /// The proxy, for a client of `forward-port` or of a database with spread prefixes.
    pub(crate) proxy: Option<Box<Proxy>>,
    /// Whether the connection is a lane, which a proxy has opened for one of its clients.
    pub(crate) is_proxied: bool,
    /// Whether the current command is enclosed in `INSLOT`, and so covers only one group.
    pub(crate) is_in_slot: bool,
    /// The further state of a lane.
    pub(crate) lane: LaneState,
    /// Whether the client is connected to `sentinel-port`.
    pub(crate) is_sentinel: bool,
}

impl ClientState {
    /// Returns whether the client sees a Redis Cluster, and not what looks like a single server.
    pub(crate) fn shows_shards(&self) -> bool {
        self.route.is_sharded() && !self.is_forward_port
    }

    /// Returns whether the client uses the forward port of this node or of another one.
    pub(crate) fn uses_forward_port(&self) -> bool {
        self.is_forward_port || self.is_proxied
    }

    /// Returns the kind of port that the client is connected to.
    fn port(&self) -> &'static str {
        if self.is_forward_port {
            "forward"
        } else if self.is_sentinel {
            "sentinel"
        } else {
            "client"
        }
    }

    /// Returns whether the client is between `MULTI` and `EXEC`, here or in its proxy.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.session.in_transaction()
            || self.proxy.as_ref().is_some_and(|proxy| proxy.in_transaction())
    }

    /// Returns the numbered database of the next command, which a queued `SELECT` has changed.
    pub(crate) fn next_database(&self) -> usize {
        let selected = self.proxy.as_ref().and_then(|proxy| proxy.selected());
        selected.unwrap_or_else(|| self.session.database(self.database))
    }

    /// Returns a numbered database of the connection's named database.
    pub(crate) fn selected(&self, number: usize) -> Selected<'_> {
        Selected { name: self.route.database(), number, is_sentinel: self.is_sentinel }
    }

    /// [Checks](auth::Login::check) a command for a numbered database of the named one.
    pub(crate) fn check(
        &self,
        command: &Command,
        args: Args<'_>,
        number: usize,
    ) -> Result<(), Denied> {
        self.login.check(command, args, self.selected(number))
    }

    /// Returns whether the reply to the current request must be dropped.
    pub(crate) fn take_muting(&mut self) -> bool {
        let is_muted = self.reply_mode != ReplyMode::On;
        if self.reply_mode == ReplyMode::SkipNext {
            self.reply_mode = ReplyMode::On;
        }
        is_muted
    }

    /// Returns whether the client expects only messages. RESP2 cannot tell them from replies.
    pub(crate) fn is_listening(&self) -> bool {
        self.session.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Returns the error reply if the client's subscriptions rule out `command`.
    pub(crate) fn refused_while_listening(&self, command: &Command) -> Option<String> {
        let name = command.name;
        let allowed = [Trait::Subscribes, Trait::Unsubscribes, Trait::WhileSubscribed];
        let is_allowed = || allowed.into_iter().any(|one| command.has(one));
        (self.is_listening() && !is_allowed()).then(|| {
            format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            )
        })
    }
}

/// The state available to a connection or administration command.
pub(crate) struct Context<'a> {
    /// The state shared by all connections.
    pub(crate) core: &'a Arc<Core>,
    /// The client's entry in the registry.
    pub(crate) client: &'a Client,
    /// The connection's settings.
    pub(crate) state: &'a mut ClientState,
}

impl Context<'_> {
    /// Returns whether the client sees a single server that consists of several nodes.
    pub(crate) fn covers_all_nodes(&self) -> bool {
        !self.state.shows_shards() && self.core.routing().has_several_nodes()
    }

    /// Switches the connection to the named database.
    pub(crate) fn select_named(&mut self, name: &str) -> Result<(), CommandError> {
        let state = &mut *self.state;
        if state.route.database() == name {
            return Ok(());
        }
        if state.session.is_subscribed() || state.session.is_monitor {
            return Err(CommandError::other("ERR a subscriber cannot change its named database"));
        }
        if state.session.tracker.is_some() {
            let text = "ERR turn client tracking off before changing the named database";
            return Err(CommandError::other(text));
        }
        state.route.select(self.core, name)?;
        state.session.subscriber = None;
        state.database = 0;
        Ok(())
    }

    /// Authenticates the connection as the user `name`. `user@database` also selects a named
    /// database, which is the only way for most clients to choose one. A failure changes nothing.
    pub(crate) fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let users = &self.core.users;
        let login = std::str::from_utf8(name).ok().map(|name| users.split_login(name));
        let user = login.and_then(|(name, _)| users.get(name));
        let attempt = Attempt {
            port: self.state.port(),
            address: self.client.address.ip(),
            name: login.map_or(name, |(name, _)| name.as_bytes()),
            is_user: user.is_some(),
        };
        let user = user.filter(|user| user.accepts(password));
        let (verdict, delay) = self.core.logins.judge(attempt, user.is_some());
        self.state.login_delay = Some(delay).filter(|delay| !delay.is_zero());

        let Some(user) = user.filter(|_| verdict == Verdict::Accepted) else {
            users.record("auth", b"AUTH", name, self.client);
            return Err(CommandError::other(if verdict == Verdict::Refused {
                "THROTTLED too many failed logins from this address; try again later"
            } else {
                "WRONGPASS invalid username-password pair or user is disabled."
            }));
        };
        if let Some((_, Some(database))) = login {
            if !user.may_enter(database) {
                users.record("database", database.as_bytes(), user.name().as_bytes(), self.client);
                return Err(Denied::Database(database.to_owned()).into());
            }
            self.select_named(database)?;
        }
        self.state.login.set(Some(user), self.client);
        Ok(())
    }

    /// Returns the connection to the state of a new one, for `RESET`.
    pub(crate) fn log_out(&mut self) {
        self.state.login.set(self.core.users.anonymous(), self.client);
        if let Some(proxy) = &mut self.state.proxy {
            **proxy = Default::default();
        }
    }
}

/// The client that asks, as far as the description of the server depends on it.
#[derive(Clone, Copy)]
pub(crate) struct Audience<'a> {
    pub(crate) core: &'a Core,
    /// The name of its database.
    pub(crate) database: &'a str,
    pub(crate) is_tls: bool,
    /// Whether it is connected to `forward-port`, which looks like one standalone master.
    pub(crate) is_forwarded: bool,
    /// Whether it is connected to `sentinel-port`, which alone describes itself as a Sentinel.
    pub(crate) is_sentinel: bool,
    /// The sums of the other nodes' figures, if they are to be added to those of this node.
    pub(crate) others: Option<&'a Figures>,
    /// The numbers of keys in the whole database, if they are to replace those of this node.
    pub(crate) keys: Option<&'a KeyCounts>,
}

impl<'a> Audience<'a> {
    /// Describes a script, or a client of the ordinary port without TLS.
    pub(crate) fn plain(core: &'a Core, database: &'a str) -> Self {
        Self {
            core,
            database,
            is_tls: false,
            is_forwarded: false,
            is_sentinel: false,
            others: None,
            keys: None,
        }
    }

    pub(crate) fn of(context: &'a Context<'_>) -> Self {
        let ClientState { route, is_forward_port, is_sentinel, .. } = &*context.state;
        let plain =
            Self { is_sentinel: *is_sentinel, ..Self::plain(context.core, route.database()) };
        Self { is_tls: route.is_tls(), is_forwarded: *is_forward_port, ..plain }
    }

    pub(crate) fn sees_shards(&self) -> bool {
        self.core.is_sharded(self.database) && !self.is_forwarded
    }
}
