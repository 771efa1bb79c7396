//! Servers that run in the process of the tests, which is quicker and lets a test choose the disk.

use std::path::Path;

use strandline_server::config::{Config, Origin};
use strandline_server::runtime::start::{RunningServer, start};

use super::client::Client;
use super::directory::Directory;

/// Returns the settings of a standalone server on a free port.
pub(crate) fn config(dir: &Path, settings: &[(&str, &str)]) -> Config {
    // A long write timeout avoids `UNKNOWN` replies on a loaded machine.
    let common = [("port", "0"), ("dir", dir.to_str().unwrap()), ("write-timeout-ms", "60000")];
    let mut config = Config::default();
    for (name, value) in common.iter().chain(settings) {
        config.set(name, value, Origin::Command).unwrap();
    }
    config
}

pub(crate) fn connect(server: &RunningServer) -> Client {
    Client::connect(server.addresses()[0].port()).unwrap()
}

/// Runs `test` against a new server, which must then stop without an error.
pub(crate) fn with_server(settings: &[(&str, &str)], test: impl FnOnce(&RunningServer)) {
    let dir = Directory::new();
    let server = start(config(&dir.0, settings)).unwrap();
    test(&server);
    server.finish().unwrap();
}

/// Like [`with_server`], with a client that is still connected when the server stops.
pub(crate) fn with_client(
    settings: &[(&str, &str)],
    test: impl FnOnce(&mut Client, &RunningServer),
) {
    let mut client = None;
    with_server(settings, |server| test(client.insert(connect(server)), server));
}
