//! Decides who may read the HTTP pages: anyone on this machine, and users who may run `INFO`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use strandline_redis::acl::DEFAULT_USER;
use strandline_redis::commands::table;
use strandline_redis::session::OwnedArgs;

use super::Site;
use crate::net::addresses::allows_open_access;
use crate::state::auth::Users;

/// Answers 401 unless the request may proceed.
pub(super) async fn require(
    State(site): State<Arc<Site>>,
    request: Request,
    next: Next,
) -> Response {
    let (server, headers) = (&site.server, request.headers());
    let is_open = allows_open_access(&server.config()) && !server.needs_password();
    if is_open
        || !site.is_public && names_this_machine(headers)
        || has_login(&server.users, headers)
    {
        return next.run(request).await;
    }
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
