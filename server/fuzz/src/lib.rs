//! The fuzz targets for the parsers of the server. They run like the engine's, which
//! [`strandline_fuzz`] describes.

mod command;
mod dump;
mod request;
mod seeds;

use strandline_fuzz::{Suite, Target};

/// The server's targets.
pub const SUITE: Suite = Suite {
    package: env!("CARGO_PKG_NAME"),
    root: env!("CARGO_MANIFEST_DIR"),
    targets: TARGETS,
    seeds: seeds::seeds,
};

const TARGETS: &[Target] = &[
    Target { name: "request", run: request::run, pace: 300 },
    Target { name: "dump", run: dump::run, pace: 500 },
    Target { name: "command", run: command::run, pace: 100 },
];
