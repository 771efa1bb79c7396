//! Decides who may read the HTTP pages: anyone on this machine, and users who may run `INFO`.
//! An address that keeps sending wrong passwords gets one attempt per second.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use strandline_redis::acl::DEFAULT_USER;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;

use super::Site;
use crate::core::auth::Users;
use crate::net::addresses::allows_open_access;
use crate::sync::lock;

/// Each failed login counts against its address for this long, after the earlier ones.
const PENALTY: Duration = Duration::from_secs(1);
/// An address with a longer penalty than this may not try to log in.
const PENALTY_MAX: Duration = Duration::from_secs(10);
/// The most addresses whose failures are remembered.
const ADDRESSES_MAX: usize = 4096;

/// The time at which the penalty of each address ends.
#[derive(Debug, Default)]
pub(super) struct Penalties(HashMap<IpAddr, Instant>);

impl Penalties {
    /// Returns the result of `log_in`, or `None` without calling it if `address` has failed too
    /// often. A delay would not do, because an attacker need not wait for a refusal.
    fn attempt(
        &mut self,
        address: IpAddr,
        now: Instant,
        log_in: impl FnOnce() -> bool,
    ) -> Option<bool> {
        // One machine usually has a whole /64 network.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let end = self.0.get(&address).map_or(now, |end| now.max(*end));
        if end > now + PENALTY_MAX {
            return None;
        }
        if log_in() {
            return Some(true);
        }

        self.0.insert(address, end + PENALTY);
        if self.0.len() > ADDRESSES_MAX {
            let mildest = self.0.iter().min_by_key(|(_, end)| **end).map(|(address, _)| *address);
            self.0.remove(&mildest.expect("the table is full"));
        }
        Some(false)
    }
}

/// Answers 401 or 429 unless the request may proceed.
pub(super) async fn require(
    State(site): State<Arc<Site>>,
    Extension(remote): Extension<IpAddr>,
    request: Request,
    next: Next,
) -> Response {
    let monitor = &site.monitor;
    let headers = request.headers();
    let is_open = allows_open_access(&monitor.core.config()) && !monitor.core.needs_password();
    let is_allowed = if is_open || !site.is_public && names_this_machine(headers) {
        Some(true)
    } else if headers.contains_key(AUTHORIZATION) {
        let mut penalties = lock(&site.penalties);
        penalties.attempt(remote, Instant::now(), || has_login(&monitor.core.users, headers))
    } else {
        Some(false)
    };

    match is_allowed {
        Some(true) => next.run(request).await,
        Some(false) => challenge(),
        None => {
            let text = "too many failed logins from this address; try again in a second\n";
            (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, "1")], text).into_response()
        }
    }
}

fn challenge() -> Response {
    let text = "log in as a user who has a password and may run INFO, such as 'default' with \
                requirepass\n";
    let challenge = [(WWW_AUTHENTICATE, "Basic realm=\"Strandline\", charset=\"UTF-8\"")];
    (StatusCode::UNAUTHORIZED, challenge, text).into_response()
}

/// Returns false for a host name that a web page could have pointed at 127.0.0.1 (DNS rebinding).
fn names_this_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST) else { return true };
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok()
    })
}

fn has_login(users: &Users, headers: &HeaderMap) -> bool {
    let Some((name, password)) = basic_credentials(headers) else { return false };
    let name = if name.is_empty() { DEFAULT_USER } else { &name };
    let info = table::find(b"info").expect("INFO is in the table");
    users.get(name).is_some_and(|user| {
        user.passwords().is_some()
            && user.accepts(&password)
            && table::client_name(info).is_some()
            && user.check(info, OwnedArgs::new([&b"info"[..]]).args(), 0).is_ok()
    })
}

/// Returns the user name and the password of HTTP Basic authentication (RFC 7617).
fn basic_credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok()?;
    let (name, rest) = decoded.split_at(decoded.iter().position(|byte| *byte == b':')?);
    let name = String::from_utf8(name.to_vec()).ok()?;
    scheme.eq_ignore_ascii_case("basic").then(|| (name, rest[1..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_lock_out_only_their_own_network_and_only_for_a_while() {
        let (mut penalties, now) = (Penalties::default(), Instant::now());
        let mut attempt = |address: &str, now, is_right| {
            penalties.attempt(address.parse().unwrap(), now, || is_right)
        };
        (0..11).for_each(|_| assert_eq!(attempt("2001:db8::1", now, false), Some(false)));
        assert_eq!(attempt("2001:db8::2", now, true), None);
        assert_eq!(attempt("2001:db8:1::1", now, true), Some(true));

        assert_eq!(attempt("2001:db8::1", now + PENALTY, true), Some(true));
        assert_eq!(attempt("2001:db8::1", now + PENALTY, false), Some(false));
        assert_eq!(attempt("2001:db8::1", now + PENALTY, false), None);
    }
}
