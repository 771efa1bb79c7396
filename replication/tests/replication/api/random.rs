//! Runs the random workload on many seeds. `common::workload` injects the faults, and panics if a
//! guarantee of Raft is broken.
//!
//! `STRANDLINE_SEED` sets the first seed and `STRANDLINE_SEEDS` their number. A failure prints the
//! command that replays it.

use crate::common::workload::run;

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn no_acknowledged_entry_is_lost_under_random_faults() {
    let (first, count) = (
        number("STRANDLINE_SEED", 1),
        number("STRANDLINE_SEEDS", if crate::common::stride() == 1 { 60 } else { 18 }),
    );
    let (mut acknowledged, mut reads) = (0, 0);
    for seed in first..first + count {
        let ended = std::panic::catch_unwind(|| run(seed));
        let Ok((more, read)) = ended else {
            panic!(
                "replay: STRANDLINE_SEED={seed} STRANDLINE_SEEDS=1 cargo test \
                 --test replication random"
            )
        };
        acknowledged += more;
        reads += read;
    }
    println!("{count} seeds from {first}: {acknowledged} acknowledged, {reads} reads, 0 lost");
    assert!(acknowledged > 10 && reads > 10, "the workload does something");
}
