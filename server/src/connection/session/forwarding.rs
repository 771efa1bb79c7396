//! Hands the data commands of a connection on `forward-port` to its [`Proxy`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::Failure;
use strandline_redis::commands::table;
use tokio::io::Interest;

use crate::commands::proxy::{Cluster, Proxy};
use crate::connection::{Connection, Step, admission};

/// The interval at which a blocked client that has sent further requests is checked for having left.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Connection {
    /// Adds the current request to the proxy's batch. Returns `None` if this node must execute or
    /// refuse it.
    pub(in crate::connection) fn step_proxy(&mut self) -> Option<Step> {
        let args = self.input.args();
        let proxy = self.state.proxy.as_deref()?;
        let place = table::index_for_client(args.at(0)).filter(|place| {
            let command = &table::COMMANDS[*place];
            proxy.handles(command, self.state.route.is_sharded())
                && admission::admit(command, args, &self.state).is_ok()
                && self.state.login.check(command, args, self.state.database).is_ok()
                && self.state.refused_while_listening(command).is_none()
        });
        let Some(place) = place else { return proxy.has_batch().then_some(Step::CommitFirst) };
        let command = &table::COMMANDS[place];
        // A removed node no longer learns where the slots are.
        if self.server.shutdown.is_removed() {
            return Some(Step::Leave);
        }

        let runs_alone = proxy.runs_alone(command, args);
        let must_follow = self.state.route.is_sharded() && proxy.must_follow_batch(command, args);
        if self.is_collecting() || must_follow || runs_alone && proxy.has_batch() {
            return Some(Step::CommitFirst);
        }
        if proxy.writes(command, args).is_some_and(|writes| self.server.is_paused(writes)) {
            return Some(Step::Paused);
        }

        self.client.last_command.store(place + 1, Ordering::Relaxed);
        let mut proxy = self.state.proxy.take()?;
        proxy.add(&self.cluster(), command, args);
        let is_full = runs_alone || proxy.is_full();
        self.state.proxy = Some(proxy);
        Some(if is_full { Step::DoneThenCommit } else { Step::Done })
    }

    /// Forwards the proxy's batch, if there is one, and appends its replies to the output.
    pub(in crate::connection) async fn forward_batch(&mut self) {
        let Some(mut proxy) = self.state.proxy.take_if(|proxy| proxy.has_batch()) else { return };
        self.send_what_fits();
        // The future is large, and most connections never need it.
        let replies = Box::pin(self.forward_until_closed(&mut proxy)).await;
        self.state.proxy = Some(proxy);
        for bytes in replies {
            self.respond(|reply| reply.raw(&bytes));
        }
    }

    async fn forward_until_closed(&mut self, proxy: &mut Proxy) -> Vec<Vec<u8>> {
        if !proxy.is_blocking() {
            return proxy.forward(&self.cluster()).await;
        }
        // A blocked client receives invalidations, so the command must not borrow the connection.
        let (server, database) = (self.server.clone(), self.state.route.database().to_owned());
        let Cluster { number, protocol, is_tls, .. } = self.cluster();
        let cluster = Cluster { server: &server, database: &database, number, protocol, is_tls };

        // A client that has closed its end may still read the reply of `WAIT`.
        let is_counting = proxy.is_counting_copies();
        let linger = is_counting.then(|| server.write_timeout());
        let is_withdrawn = |reply: &Vec<u8>| {
            server.shutdown.is_leaving()
                && matches!(Failure::of_encoded(reply), Some(Failure::NotExecuted(_)))
        };

        let mut forwarding = Box::pin(proxy.forward(&cluster));
        loop {
            tokio::select! {
                biased;
                replies = &mut forwarding => {
                    if replies.iter().any(is_withdrawn) {
                        break;
                    }
                    return replies;
                }
                // `WAIT` takes nothing, so it need not be withdrawn.
                () = server.shutdown.leaving(), if is_counting => break,
                () = self.await_close(linger) => break,
                () = self.invalidation_ready() => {}
                () = self.count_while_blocked() => self.evict_blocked().await,
            }
            self.take_invalidations();
            if self.send().await.is_err() {
                break;
            }
        }

        // The node would otherwise pop an element for a client that has left.
        drop(forwarding);
        proxy.disconnect();

        // As in Redis, the command gets no reply. A worker would report an error as a failure.
        self.leave().await;
        Vec::new()
    }

    async fn await_close(&self, linger: Option<Duration>) {
        while self.stream.ready(Interest::READABLE).await.is_ok_and(|it| !it.is_read_closed()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if let Some(linger) = linger {
            tokio::time::sleep(linger).await;
        }
    }

    fn cluster(&self) -> Cluster<'_> {
        let (number, protocol) = (self.state.database, self.state.protocol);
        let (database, is_tls) = (self.state.route.database(), self.state.route.is_tls());
        Cluster { server: &self.server, database, number, protocol, is_tls }
    }
}
