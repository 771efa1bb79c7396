//! Decides whether an intact store says anything about its disk.
//!
//! A lost write always proves that the disk is unsafe. An intact store proves something only if
//! the power failed under load, because an idle disk has time to empty its cache. The way in which
//! the run has ended must therefore show one of these power cuts:
//!
//! | The power of | The witness sees | Further evidence |
//! |---|---|---|
//! | the machine | silence | The machine has restarted, and the witness was not late before. |
//! | the disk alone | a report that the disk has failed | |
//!
//! In both cases, the last report must say that writes were being synced. A disk without power can
//! block them for 30 s before it reports an error, so in the second case blocked writes count.

use super::record::{End, Record, boot_id};

/// The load counts as stopped after this long without a synced write. The witness counts as late
/// after this long without a reply.
pub(in crate::disk) const GAP_MS_MAX: u64 = 1000;
/// A shorter gap can be one slow sync, but above this length it gets a warning.
const GAP_MS_WARNING: u64 = 200;

/// The conclusion that an intact store allows about its disk.
#[derive(Debug)]
pub(in crate::disk) enum Evidence {
    /// The disk passes, with these warnings.
    Sufficient(Vec<String>),
    /// There is no verdict, for this reason.
    Missing(&'static str),
}

impl Evidence {
    /// `was_unwitnessed` says whether the run has noted on its disk that the witness was late.
    pub(in crate::disk) fn of(record: &Record, was_unwitnessed: bool) -> Evidence {
        let is_same_boot = record.run.boot_id.is_some() && record.run.boot_id == boot_id();
        let idle_ms =
            record.idle_ms.filter(|ms| *ms <= GAP_MS_MAX || record.end == End::DiskFailed);

        Evidence::Missing(match (record.end, idle_ms) {
            (End::Finished, _) => "the run had ended by itself",
            (End::Stopped, _) => {
                "the run had stopped with an error, such as a full disk, or on a signal"
            }
            (End::Suspended, _) => "the run was suspended, or a proxy has kept its connection open",
            (End::Closed, _) => "the run was killed, or something else has closed its connection",
            (End::Silence, _) if was_unwitnessed => "the run had lost its witness",
            (End::Silence, _) if is_same_boot => "this machine has not restarted since the run",
            (_, None) => "no writes were being synced at the end of the run",
            (_, Some(idle_ms)) => return Evidence::Sufficient(warnings(record.end, idle_ms)),
        })
    }
}

fn warnings(end: End, idle_ms: u64) -> Vec<String> {
    let mut warnings = Vec::new();
    if end == End::DiskFailed {
        warnings.push(
            "the disk has failed under load, and the run cannot tell why; the test counts \
             only if you have cut the power of the disk itself"
                .into(),
        );
    }
    if idle_ms > GAP_MS_WARNING && end == End::DiskFailed {
        warnings.push(format!(
            "writes were blocked for {idle_ms} ms before the disk reported an error; if it still \
             had power in that time, it could empty its cache, so repeat the test"
        ));
    } else if idle_ms > GAP_MS_WARNING {
        warnings.push(format!(
            "no write was synced in the last {idle_ms} ms of the run, so the disk had time to \
             empty a small cache; repeat the test"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_power_cut_under_load_lets_a_disk_pass() {
        let earlier = Some("an earlier boot".to_owned());
        let cases = [
            (End::Silence, Some(3), &earlier, false, true),
            (End::DiskFailed, Some(3), &boot_id(), false, true),
            (End::Finished, Some(3), &earlier, false, false),
            (End::Stopped, Some(3), &earlier, false, false),
            (End::Closed, Some(3), &earlier, false, false),
            (End::Silence, Some(3), &earlier, true, false),
            (End::Silence, Some(3), &boot_id(), false, boot_id().is_none()),
            (End::Silence, None, &earlier, false, false),
            (End::Silence, Some(GAP_MS_MAX + 1), &earlier, false, false),
            (End::Suspended, Some(3), &earlier, false, false),
            (End::DiskFailed, Some(30_000), &boot_id(), false, true),
            (End::DiskFailed, None, &boot_id(), false, false),
        ];

        for case @ (end, idle_ms, boot_id, was_unwitnessed, passes) in cases {
            let mut record = Record::for_test();
            record.end = end;
            record.idle_ms = idle_ms;
            record.run.boot_id.clone_from(boot_id);

            let evidence = Evidence::of(&record, was_unwitnessed);
            assert_eq!(matches!(evidence, Evidence::Sufficient(_)), passes, "{case:?}");
        }
    }

    #[test]
    fn a_failed_disk_passes_with_a_warning_even_after_a_restart() {
        let mut record = Record::for_test();
        record.end = End::DiskFailed;
        record.idle_ms = Some(3);
        record.run.boot_id = Some("an earlier boot".into());

        let evidence = format!("{:?}", Evidence::of(&record, false));
        assert!(evidence.contains("only if you have cut the power of the disk"), "{evidence}");
    }
}
