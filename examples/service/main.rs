//! A key-value service on three nodes, with a health endpoint, metrics, logs and backups.
//!
//! ```text
//! cargo build --release --features replicated,metrics --example service
//! peers=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
//! for n in 1 2 3; do
//!     target/release/examples/service 127.0.0.1:808$n 127.0.0.1:710$n $peers data-$n backups &
//! done
//! curl -X PUT 127.0.0.1:8081/keys/tide/high
//! curl 127.0.0.1:8082/keys/tide 127.0.0.1:8082/health 127.0.0.1:8082/metrics
//! ```

#[cfg(test)]
mod drill;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use strandline::Db;
use strandline::backup::{Retention, Target};
use strandline::replicated::NodeOptions;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A backup each day, and any moment of the last week can be restored.
const WEEK: Retention = Retention { every: Duration::from_secs(24 * 3600), keep: 7 };
const REQUEST_LEN_MAX: u64 = 64 << 10;

fn main() -> Result<()> {
    run(&Vec::from_iter(std::env::args().skip(1)))
}

fn run(arguments: &[String]) -> Result<()> {
    let [http, address, peers, dir, backups] = arguments else {
        return Err("usage: service HTTP_ADDRESS PEER_ADDRESS ALL_PEERS DIR BACKUP_TARGET".into());
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();

    let db = Db::options()
        .replicated(NodeOptions::new(address, peers))
        .backups(Target::open(backups)?, WEEK)
        .open(dir)?;

    for stream in TcpListener::bind(http)?.incoming().flatten() {
        let db = db.clone();
        std::thread::spawn(move || drop(serve(&db, &stream)));
    }
    Ok(())
}

/// Answers one HTTP request. A real service would leave this to a web framework.
fn serve(db: &Db, mut stream: &TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let lines = BufReader::new(stream.take(REQUEST_LEN_MAX)).lines().map_while(|line| line.ok());
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let mut words = head.iter().flat_map(|line| line.split(' '));
    let [method, path] = [words.next(), words.next()].map(Option::unwrap_or_default);

    let (status, body) = answer(db, method, path).unwrap_or_else(|error| (500, error.to_string()));
    let kind = "Content-Type: text/plain; version=0.0.4";
    writeln!(stream, "HTTP/1.0 {status} \r\n{kind}\r\n\r\n{}", body.trim_end())
}

fn answer(db: &Db, method: &str, path: &str) -> strandline::Result<(u16, String)> {
    Ok(match (method, &Vec::from_iter(path.split('/').skip(1))[..]) {
        ("GET", ["health"]) => {
            let health = db.health();
            (if health.is_ok() { 200 } else { 503 }, health.to_string())
        }
        ("GET", ["metrics"]) => (200, strandline::metrics(&[("default", db)])?),
        ("GET", ["keys", key]) => match db.get(key)? {
            Some(value) => (200, String::from_utf8_lossy(&value).into()),
            None => (404, "no such key".into()),
        },
        ("PUT", ["keys", key, value]) => db.put(key, value).map(|()| (200, "ok".into()))?,
        _ => (404, "no such path".into()),
    })
}
