//! The workloads of `compare api`, which times every call of the library.
//!
//! A *row* is one call in one *variant*, such as `put` with synced writes from eight threads.
//! [`variants`] lists them all. A new public call gets a method in [`calls`], and a row there.

mod bench;
pub mod calls;
pub(crate) mod data;
mod reads;
mod upkeep;
mod variants;
mod writes;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use self::bench::Bench;
use self::calls::{ApiOpener, Setup, Unsupported};
pub use self::data::{KEY_LEN_MAX, Key};
pub use self::variants::variants;
use super::store_dir;
use crate::measure::rounds::Contestant;

/// The amount of data and of time.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The number of pairs in the largest stores.
    pub pairs: u64,
    /// The length of a key.
    pub key_len: usize,
    /// The length of a value, unless a variant has its own.
    pub value_len: usize,
    /// The longest time for which a row repeats its call.
    pub duration: Duration,
}

/// The name of a call, and a function that returns its rate per second.
type Row = (&'static str, fn(&Bench<'_>) -> Result<f64>);

/// The settings that some rows share.
#[derive(Clone, Debug)]
pub struct Variant {
    /// The end of the names of its rows.
    suffix: &'static str,
    rows: Vec<Row>,
    setup: Setup,
    threads: u64,
    value_len: Option<usize>,
    /// Its stores have `Size::pairs / pairs_divisor` pairs.
    pairs_divisor: u64,
    /// Whether a filled store has its pairs in tables, or else in the memtable.
    is_compacted: bool,
    /// Whether the cache holds only a tenth of the data.
    exceeds_cache: bool,
}

impl Variant {
    /// Returns the name of each row.
    pub fn names(&self) -> Vec<String> {
        self.rows.iter().map(|(call, _)| format!("{call}{}", self.suffix)).collect()
    }

    /// Keeps only the rows whose names are wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(&str) -> bool) {
        self.rows.retain(|(call, _)| is_wanted(&format!("{call}{}", self.suffix)));
    }

    /// Returns whether Strandline's async calls are measured.
    pub fn is_async(&self) -> bool {
        self.setup.is_async
    }
}

/// One store's part in a variant. A turn gives the rate of each row, if the store has its call.
#[derive(Debug)]
pub struct VariantRun<'a> {
    /// The rows to run.
    pub variant: &'a Variant,
    /// The store to run them on.
    pub opener: ApiOpener,
    /// The amount of data and of time.
    pub size: Size,
    /// The directory in which stores are created.
    pub parent: &'a Path,
}

impl Contestant<Vec<Option<f64>>> for VariantRun<'_> {
    fn name(&self) -> &'static str {
        self.opener.name
    }

    fn turn(&mut self) -> Result<Vec<Option<f64>>> {
        let dir = store_dir(self.opener.name, self.parent)?;
        let bench = Bench::new(self.variant, self.size, self.opener, dir.path());
        let rate_of = |(call, measure): &Row| match measure(&bench) {
            Err(error) if error.is::<Unsupported>() => Ok(None),
            rate => rate.map(Some).context(*call),
        };
        self.variant.rows.iter().map(rate_of).collect()
    }
}
