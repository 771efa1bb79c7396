//! Decides who may read the HTTP pages: anyone on this machine, and users who may run `INFO`.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use strandline_node::logins::{Attempt, Verdict};
use strandline_redis::acl::{DEFAULT_USER, Selected, User};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;

use super::Site;
use crate::core::Core;
use crate::net::addresses::allows_open_access;

/// The client of one connection.
#[derive(Debug)]
pub(super) struct Visitor {
    pub(super) address: IpAddr,
    /// Whether it has presented a right password.
    pub(super) is_known: AtomicBool,
}

/// The user whose rights decide which names of keys a page shows, if there is one.
#[derive(Clone, Debug)]
pub(super) struct Reader(pub(super) Option<Arc<User>>);

/// Answers 401 or 429 unless the request may proceed.
pub(super) async fn require(
    State(site): State<Arc<Site>>,
    Extension(visitor): Extension<Arc<Visitor>>,
    mut request: Request,
    next: Next,
) -> Response {
    let monitor = &site.monitor;

    // A node that is cut off must still say so, but shows nobody the names of keys.
    let is_confirmed = monitor.core.users.await_confirmation().await;
    let reader = |user: Option<Arc<User>>| Reader(user.filter(|_| is_confirmed));

    let headers = request.headers();
    let is_open = allows_open_access(&monitor.core.config()) && !monitor.core.needs_password();

    // Without a password for clients, a login would add no rights.
    let anonymous = monitor.core.users.anonymous();
    let logs_in = anonymous.is_none() && headers.contains_key(AUTHORIZATION);
    let is_local = !site.is_public && names_this_machine(headers);
    if is_open || is_local && !logs_in {
        request.extensions_mut().insert(reader(anonymous));
        return next.run(request).await;
    }
    if !headers.contains_key(AUTHORIZATION) {
        return challenge();
    }

    let (user, (verdict, delay)) = log_in(&monitor.core, visitor.address, headers);
    visitor.is_known.store(verdict == Verdict::Accepted, Ordering::Relaxed);
    tokio::time::sleep(delay).await;
    match verdict {
        Verdict::Accepted => {
            request.extensions_mut().insert(reader(user));
            next.run(request).await
        }
        // This machine may read the pages anyway.
        _ if is_local => {
            request.extensions_mut().insert(Reader(None));
            next.run(request).await
        }
        Verdict::Wrong if delay.is_zero() => challenge(),
        Verdict::Wrong | Verdict::Refused => {
            let text = "too many failed logins from this address; check the password\n";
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

fn log_in(
    core: &Core,
    address: IpAddr,
    headers: &HeaderMap,
) -> (Option<Arc<User>>, (Verdict, Duration)) {
    let credentials = basic_credentials(headers);
    let name = credentials.as_ref().map_or("", |(name, _)| name);
    let name = if name.is_empty() { DEFAULT_USER } else { name };
    let user = core.users.get(name);

    let attempt = Attempt { port: "http", address, name: name.as_bytes(), is_user: user.is_some() };
    let pair = user.as_ref().zip(credentials.as_ref());
    let is_right = pair.is_some_and(|(user, (_, password))| may_read(user, password));
    (user, core.logins.judge(attempt, is_right))
}

fn may_read(user: &User, password: &[u8]) -> bool {
    let info = table::find(b"info").expect("INFO is in the table");
    user.passwords().is_some()
        && user.accepts(password)
        && table::client_name(info).is_some()
        && user.check(info, OwnedArgs::new([&b"info"[..]]).args(), Selected::FIRST).is_ok()
}

/// Returns the user name and the password of HTTP Basic authentication (RFC 7617).
fn basic_credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok()?;
    let (name, rest) = decoded.split_at(decoded.iter().position(|byte| *byte == b':')?);
    let name = String::from_utf8(name.to_vec()).ok()?;
    scheme.eq_ignore_ascii_case("basic").then(|| (name, rest[1..].to_vec()))
}
