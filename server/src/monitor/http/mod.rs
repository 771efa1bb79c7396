//! The HTTP server of `--http`: metrics, probes, the status and the dashboard. It changes nothing.

mod access;
mod metrics;

use std::collections::VecDeque;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::State;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{StatusCode, Uri};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use strandline_node::platform::net::{Port, TcpListener};
use strandline_node::platform::task;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::status::{Snapshot, exchange, sample};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::monitor::history::Sample;
use crate::monitor::state::Monitor;
use crate::net;
use crate::net::addresses::allows_open_access;
use crate::net::socket::Stream;
use crate::net::tls::ClientTls;
use access::{Reader, Visitor};

/// The most connections at once. A new one replaces the oldest that has not logged in, so idle
/// connections and guesses lock out neither a probe nor a user.
const CONNECTIONS_MAX: usize = 64;
/// The time for one request and its response. A connection carries only one.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// The longest request head.
const HEAD_LEN_MAX: usize = 16 << 10;
/// The most requests for which other nodes are being asked at once.
const GATHERS_MAX: usize = 4;
/// The wait after a failed accept, for example when the process has no descriptors left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The dashboard's files: path, content type and content.
const ASSETS: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("dashboard/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("dashboard/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
    ("/main.js", JAVASCRIPT, include_str!("dashboard/main.js")),
    ("/charts.js", JAVASCRIPT, include_str!("dashboard/charts.js")),
    ("/topology.js", JAVASCRIPT, include_str!("dashboard/topology.js")),
    ("/common.js", JAVASCRIPT, include_str!("dashboard/common.js")),
];
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const JSON: &str = "application/json";

#[derive(Debug)]
struct Site {
    monitor: Arc<Monitor>,
    /// Whether other machines can reach the port.
    is_public: bool,
    gathers: Semaphore,
}

/// Resolves `http`, and refuses a public address that no password would protect.
pub(super) fn address(config: &Config) -> Result<Option<SocketAddr>> {
    let Some(http) = &config.http else { return Ok(None) };
    let resolved = http.to_socket_addrs().ok();
    let address = resolved.and_then(|all| all.min_by_key(SocketAddr::is_ipv6));
    let address = address.ok_or_else(|| config.invalid("http", "the host does not resolve"))?;
    if net::is_public(address.ip())
        && crate::core::auth::allows_anonymous(config)?
        && !allows_open_access(config)
    {
        return Err(Error::Public(address));
    }
    Ok(Some(address))
}

pub(super) fn bind(config: &Config) -> Result<Option<Port>> {
    let Some(address) = address(config)? else { return Ok(None) };
    let bound = Port::bind(&address.to_string());
    bound.map(Some).map_err(|source| Error::HttpListen { address, source })
}

/// Accepts connections until the task is dropped.
///
/// With `tls`, the port serves HTTPS too. If clients must use TLS, only this machine may do without.
pub(super) async fn serve(monitor: Arc<Monitor>, listener: TcpListener, tls: Option<ClientTls>) {
    let is_tls_only = monitor.core.config().is_tls_only();
    let address = listener.local_addr().ok();
    if let Some(address) = address {
        tracing::info!("the dashboard is at http://{address}/");
    }

    let is_public = address.is_none_or(|address| net::is_public(address.ip()));
    let gathers = Semaphore::new(GATHERS_MAX);
    let router = router(Arc::new(Site { monitor, is_public, gathers }));

    let mut connections: VecDeque<(JoinHandle<()>, Arc<Visitor>)> = VecDeque::new();
    loop {
        let Ok((stream, remote)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };

        connections.retain(|(task, _)| !task.is_finished());
        if connections.len() >= CONNECTIONS_MAX {
            let stranger =
                connections.iter().position(|(_, one)| !one.is_known.load(Ordering::Relaxed));
            if let Some((task, _)) = connections.remove(stranger.unwrap_or(0)) {
                task.abort();
            }
        }

        let visitor = Arc::new(Visitor { address: remote.ip(), is_known: false.into() });
        let service = TowerToHyperService::new(router.clone().layer(Extension(visitor.clone())));
        let mut tls = tls.clone();
        let allows_plain = !is_tls_only || !net::is_public(remote.ip());
        if let Some(tls) = &mut tls {
            tls.is_optional = allows_plain;
        }
        let connection = async move {
            let stream = match tls {
                Some(tls) => tls.accept(stream).await.ok()?,
                None => Stream::Tcp(stream),
            };
            let serving = http1::Builder::new()
                .keep_alive(false)
                .half_close(true)
                .max_buf_size(HEAD_LEN_MAX)
                .serve_connection(TokioIo::new(stream), service);
            serving.await.ok()
        };

        let task = task::spawn(async move {
            // A client that is slow or disconnects concerns nobody else.
            let _ = tokio::time::timeout(REQUEST_MAX, connection).await;
        });
        connections.push_back((task, visitor));
        // Let the new connection run before a flood of others can replace it.
        tokio::task::yield_now().await;
    }
}

fn router(site: Arc<Site>) -> Router {
    let mut router = Router::new()
        .route("/metrics", get(metrics))
        .route("/status.json", get(status))
        .route("/history.json", get(history));
    for (path, kind, content) in ASSETS {
        router = router.route(path, get(move || async move { ([(CONTENT_TYPE, kind)], content) }));
    }
    // The probes come after the layer: they reveal no data, and Kubernetes sends no credentials.
    router
        .route_layer(from_fn_with_state(site.clone(), access::require))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .layer(map_response(add_headers))
        .with_state(site)
}

async fn add_headers(response: Response) -> impl IntoResponse {
    let headers = [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, "default-src 'self'; base-uri 'none'; form-action 'none'"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, response)
}

async fn metrics(
    State(site): State<Arc<Site>>,
    Extension(Reader(user)): Extension<Reader>,
) -> impl IntoResponse {
    sample::refresh(&site.monitor).await;
    let snapshot = Snapshot::local(&site.monitor).shown_to(user.as_deref());
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::render(&site.monitor, &snapshot))
}

async fn status(
    State(site): State<Arc<Site>>,
    Extension(Reader(user)): Extension<Reader>,
) -> impl IntoResponse {
    let _permit = site.gathers.acquire().await;
    let snapshot = Snapshot::gather(&site.monitor).await.shown_to(user.as_deref());
    ([(CONTENT_TYPE, JSON)], snapshot.json() + "\n")
}

/// `/history.json?from=UNIX_SECONDS`: the combined samples of all nodes.
async fn history(State(site): State<Arc<Site>>, uri: Uri) -> Response {
    let from = uri.query().map_or(Some(0), |query| query.strip_prefix("from=")?.parse().ok());
    let Some(from_s) = from else {
        return (StatusCode::BAD_REQUEST, "the only parameter is from=SECONDS\n").into_response();
    };
    let _permit = site.gathers.acquire().await;
    let now_s = strandline_node::platform::clock::now_ms() / 1000;
    let mut samples = Sample::combine(exchange::histories(&site.monitor, from_s).await);
    // Not every node has taken the sample of the current second yet.
    samples.retain(|sample| sample.time_s < now_s);
    let body = serde_json::to_string(&samples).expect("samples are plain data");
    ([(CONTENT_TYPE, JSON)], body + "\n").into_response()
}

async fn livez(State(site): State<Arc<Site>>) -> impl IntoResponse {
    match site.monitor.stuck_thread() {
        Some(thread) => (StatusCode::SERVICE_UNAVAILABLE, format!("{thread} is stuck\n")),
        None => (StatusCode::OK, "ok\n".to_owned()),
    }
}

async fn readyz(State(site): State<Arc<Site>>) -> impl IntoResponse {
    let checks = Snapshot::local(&site.monitor).readiness(&site.monitor);
    let failed =
        checks.iter().filter_map(|(name, reason)| Some(format!("{name}: {}\n", (*reason)?)));
    match failed.collect::<String>() {
        text if text.is_empty() => (StatusCode::OK, "ok\n".to_owned()),
        text => (StatusCode::SERVICE_UNAVAILABLE, text),
    }
}
