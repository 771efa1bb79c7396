//! Resumes an interrupted import or export, in a destination that has keys from the earlier
//! attempt.
//!
//! The new attempt takes a new snapshot, deletes the keys that the snapshot lacks, and [writes only
//! those that differ](super::load). It therefore need not know which of the earlier writes took
//! effect. A running process also does this when it has lost the source's stream.
//!
//! So that a new process can resume too, an import keeps a *marker* key in the destination until it
//! ends. The marker says that the keys belong to an unfinished import, and from which source they
//! are. `FLUSHALL` removes it together with them. An export writes no marker, because its target
//! must be fit for use at any moment. `docs/format/export-stream.md` describes the marker.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use strandline_cli_common::error::Result;
use strandline_cli_common::output::print_error;
use strandline_redis::executor::postponed::{MARKER, Postponed};

use super::destination::{Destination, MARKER_CHECK_INTERVAL, command, quote};
use super::extensions::Positions;
use super::watchdog::{Orders, Watchdog};
use super::{Options, Snapshot, absent_from, refused};

/// Identifies the history of a source. Its address does not, because that changes in a failover and
/// stays when a server returns empty.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Origin {
    /// The path of a file, or the run id and the replication ids of a Redis or Valkey.
    pub(super) ids: Vec<String>,
    /// How much of a Strandline source has been copied.
    pub(super) positions: Positions,
}

impl Origin {
    /// Returns whether this source continues the `earlier` one.
    pub(super) fn continues(&self, earlier: &Origin) -> bool {
        let has_common_id = self.ids.iter().any(|id| earlier.ids.contains(id));
        let is_strandline = self.ids.is_empty() && earlier.ids.is_empty();
        has_common_id || is_strandline && self.positions.continues(&earlier.positions)
    }
}

/// The value of the marker key.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Marker {
    /// The address or the path of the source.
    source: String,
    #[serde(flatten)]
    origin: Origin,
    /// The end of the names of the receipts. It differs between processes, so an import notices
    /// when another has taken over.
    receipts: String,
    /// The keys whose times the server restores if the import loses its lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    postponed: Option<Postponed>,
}

/// The earlier attempts of this copy, as far as they have reached the destination.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The name of the marker key, unless this is an export.
    key: Option<Vec<u8>>,
    source: String,
    /// This exists once keys may have been written.
    marker: Option<Marker>,
    /// The keys that need a watchdog and a lease.
    postponed: Option<Postponed>,
    watchdog: Option<Watchdog>,
}

impl Progress {
    /// Looks for an unfinished import. `source` is the address or the path of the present one.
    pub(super) fn find(
        args: &Options,
        source: &str,
        destination: &mut Destination,
    ) -> Result<Self> {
        let mut key = MARKER.to_owned();
        if args.merge {
            // Several merges can run at once.
            key.push(':');
            key += &hex::encode(&Sha256::digest(source)[..8]);
        }

        let value = destination.read_marker(key.as_bytes())?;
        let marker = value.and_then(|value| serde_json::from_slice(&value).ok());
        Ok(Progress { key: Some(key.into()), source: source.into(), marker, ..Progress::default() })
    }

    /// Whether the destination may have keys from an earlier attempt.
    pub(super) fn has_begun(&self) -> bool {
        self.marker.is_some()
    }

    /// Returns the history that the source must continue, because the copy may be the last one. A
    /// merge deletes nothing, and accepts any.
    pub(super) fn copied(&self, args: &Options) -> Option<&Origin> {
        self.marker.as_ref().filter(|_| !args.merge).map(|marker| &marker.origin)
    }

    /// Refuses to repeat the commands of append-only files on keys that cannot be reset.
    pub(super) fn check_replay(&self, args: &Options) -> Result<()> {
        let Some(key) = self.key.as_ref().filter(|_| args.merge && self.has_begun()) else {
            return Ok(());
        };
        Err(refused(format!(
            "an earlier --merge of these files was interrupted, and their commands must not run \
             twice; restore the destination, or delete the keys of the files and the key {}",
            quote(key)
        )))
    }

    /// Makes [`begin`](Self::begin) start a watchdog for these keys, unless this is an export.
    pub(super) fn note_postponed(&mut self, postponed: Postponed) {
        self.postponed = self.key.is_some().then_some(postponed);
    }

    /// Waits for the watchdog, if there is one. See [`Watchdog::finish`].
    pub(super) fn end_watchdog(&mut self, are_times_restored: bool) {
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.finish(are_times_restored);
        }
    }

    /// Prepares the destination for `snapshots`, which have been checked. Returns whether it may
    /// have some of their keys from an earlier attempt.
    pub(super) fn begin(
        &mut self,
        args: &Options,
        origin: Origin,
        snapshots: &[Snapshot],
        destination: &mut Destination,
    ) -> Result<bool> {
        if let Some(earlier) = &self.marker
            && !args.merge
            && !origin.continues(&earlier.origin)
        {
            return Err(refused(format!(
                "the destination has an unfinished import of {}, whose data {} does not continue; \
                 check that it is not the last copy, and then run FLUSHALL there",
                earlier.source, self.source
            )));
        }

        let receipts = destination.receipt_suffix().to_owned();
        let is_resumed = self.marker.as_ref().is_some_and(|earlier| earlier.receipts != receipts);
        let postponed = self.postponed.clone();
        let marker = Marker { source: self.source.clone(), origin, receipts, postponed };
        let earlier = self.marker.replace(marker);
        self.save(destination)?;
        if let Some(postponed) = self.postponed.clone().filter(|_| self.watchdog.is_none()) {
            let receipts = destination.receipt_suffix().to_owned();
            let orders = Orders { postponed, marker: self.key.clone(), receipts };
            self.watchdog = Some(Watchdog::start(&orders)?);
        }
        let Some(earlier) = earlier else { return Ok(false) };

        if is_resumed {
            print_error(format_args!("resuming the import of {}", earlier.source));
            // If the earlier process still runs, it sees the new marker meanwhile and stops.
            std::thread::sleep(2 * MARKER_CHECK_INTERVAL);
        }
        if args.merge {
            print_error(format_args!(
                "with --merge, a copied key stays if the source has deleted it in the meantime"
            ));
            delete_where(destination, |_, key| key.ends_with(earlier.receipts.as_bytes()))?;
        } else {
            delete_stale(args, snapshots, destination)?;
        }
        Ok(true)
    }

    /// Records that the copy has reached these positions of a Strandline source.
    pub(super) fn advance(&mut self, positions: &Positions) {
        if let Some(marker) = &mut self.marker {
            marker.origin.positions = positions.clone();
        }
    }

    /// Writes the marker, if it has changed.
    pub(super) fn save(&mut self, destination: &mut Destination) -> Result<()> {
        let (Some(key), Some(marker)) = (&self.key, &self.marker) else { return Ok(()) };

        let value = serde_json::json!(marker).to_string().into();
        if !destination.set_marker(key, value, marker.postponed.is_some())? {
            print_error(format_args!(
                "the user may not write the key {}, so this import cannot be resumed",
                quote(key)
            ));
            self.key = None;
        }
        Ok(())
    }
}

/// Returns whether the marker `key` still belongs to the import with these `receipts`. If so, the
/// writes to `destination` fail once that changes.
pub(super) fn adopt_marker(
    key: &[u8],
    receipts: &str,
    destination: &mut Destination,
) -> Result<bool> {
    let is_own = |value: &Vec<u8>| {
        serde_json::from_slice(value).is_ok_and(|marker: Marker| marker.receipts == receipts)
    };
    let Some(value) = destination.read_marker(key)?.filter(is_own) else { return Ok(false) };
    destination.watch_marker(key, value, false);
    Ok(true)
}

/// Deletes what an earlier copy has and the snapshots lack. The other keys stay until they are
/// replaced, so the destination never lacks a key that the source has had all along.
fn delete_stale(
    args: &Options,
    snapshots: &[Snapshot],
    destination: &mut Destination,
) -> Result<()> {
    // A collision of hashes leaves a key, which the comparison reports.
    delete_where(destination, absent_from(args, snapshots)?)?;
    destination.write_everywhere(&command(&[b"FUNCTION", b"FLUSH"]))
}

fn delete_where(
    destination: &mut Destination,
    is_stale: impl Fn(u64, &[u8]) -> bool,
) -> Result<()> {
    destination.scan_databases(|destination, database, keys| {
        for key in keys.iter().filter(|key| is_stale(database, key)) {
            destination.write(command(&[b"DEL", key]), 0)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_has_the_documented_form() {
        let text =
            r#"{"source":"db:6379","ids":["a"],"positions":{"1":"1/7/5/c"},"receipts":":r"}"#;
        let marker: Marker = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&marker).unwrap(), text);
    }
}
