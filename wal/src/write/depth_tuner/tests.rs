//! Tests the tuner against disks whose throughput is a function of the setting.
//!
//! A *setting* is a depth (the limit on writes in flight) and whether waiting threads yield before
//! they park. The tuner measures throughput over *windows* of writes. In a *comparison*, it
//! alternates between its present setting and a candidate, so a test that may end during one checks
//! `comparison.present`.
//!
//! `IoDepthTuner::new` takes the disk's largest depth, and a fixed depth or 0 to tune it.
//! `completed` takes the time, the latency, and the bytes and records that the write made durable.

use super::*;

/// Runs for `seconds` with a throughput that depends on the depth. Returns the sequence of depths.
fn run(tuner: &mut IoDepthTuner, seconds: u64, rate: impl Fn(usize) -> u64) -> Vec<usize> {
    let mut now = Duration::ZERO;
    let mut depths = Vec::new();
    while now < Duration::from_secs(seconds) {
        let depth = tuner.depth();
        tuner.submitted(now, Load { in_flight: depth, outstanding: 64 * 256 });
        tuner.mark_saturated();
        let took = Duration::from_micros(100);
        now += took;
        tuner.completed(now, took, rate(depth) / 10_000, 1);
        if depths.last() != Some(&depth) {
            depths.push(depth);
        }
    }
    depths
}

#[test]
fn finds_the_depth_with_the_highest_throughput() {
    for best in [1_usize, 2, 4, 8, 16] {
        let mut tuner = IoDepthTuner::new(16, 0);
        let rate = |depth: usize| {
            let distance = depth.ilog2().abs_diff(best.ilog2());
            200_000_000 - u64::from(distance) * 30_000_000
        };
        run(&mut tuner, 20, rate);
        assert!(tuner.comparison.is_some() || tuner.depth() == best, "{best}: {tuner:?}");
        let present = tuner.comparison.map_or(tuner.setting, |comparison| comparison.present).depth;
        assert_eq!(present, best);
    }
}

/// One depth is 20% better, and windows differ by more than that. Regression: comparing the best
/// windows of each depth left the log at the wrong depth for much of the time.
#[test]
fn noise_does_not_mislead_the_search() {
    for best in [1_usize, 4] {
        let mut tuner = IoDepthTuner::new(16, 0);
        let mut now = Duration::ZERO;
        let mut random = 1_u64;
        let took = Duration::from_micros(200);
        let mut at_best = 0;
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let depth = tuner.depth();
            let distance = u64::from(depth.ilog2().abs_diff(best.ilog2()));
            let bytes = (75 + (random >> 33) % 50) * (5 - distance);
            for _ in 0..WINDOW_SYNCS {
                tuner.submitted(now, Load { in_flight: depth, outstanding: 64 * 256 });
                tuner.mark_saturated();
                now += took;
                tuner.completed(now, took, bytes, 1);
            }
            at_best += u32::from(depth == best);
        }
        assert!(at_best > 19_000, "{at_best} of 20,000 windows at depth {best}");
    }
}

#[test]
fn comparisons_become_rare_if_the_depth_makes_no_difference() {
    let mut tuner = IoDepthTuner::new(16, 0);
    let changes = run(&mut tuner, 60, |_| 100_000_000).len();
    assert_eq!(
        tuner.comparison.map_or(tuner.setting, |comparison| comparison.present).depth,
        DEPTH_INITIAL
    );
    assert!(changes < 400, "{changes} changes in 7,500 windows");
}

/// Yielding is faster while the machine is otherwise idle, and much slower afterwards.
#[test]
fn contended_threads_yield_while_that_is_faster() {
    let mut tuner = IoDepthTuner::new(16, 0);
    let mut now = Duration::ZERO;

    // A write holds `faster` bytes with yielding, and 100 without. Returns in how many of the last
    // 10,000 writes the threads yielded.
    let mut run = |records: u32, faster: u64| {
        let mut gave_way = 0;
        for write in 0..60_000 {
            let depth = tuner.depth();
            tuner.submitted(now, Load { in_flight: depth, outstanding: 64 * 256 });
            now += Duration::from_micros(100);
            let yields = tuner.yields();
            let bytes = if yields { faster } else { 100 };
            tuner.completed(now, Duration::from_micros(100), bytes, records);
            gave_way += u32::from(write >= 50_000 && yields);
        }
        gave_way
    };
    assert!(run(64, 130) > 9_000);
    assert!(run(64, 20) < 1_000);
    assert!(run(64, 130) > 9_000);
    assert_eq!(run(4, 130), 0, "there is no contention");
}

/// Runs `windows` windows with `threads` writers. The bytes per write depend on the setting.
fn run_threads(
    tuner: &mut IoDepthTuner,
    threads: u32,
    windows: u32,
    bytes: impl Fn(Setting) -> u64,
) {
    let mut now = Duration::ZERO;
    let took = Duration::from_micros(200);
    for _ in 0..windows * WINDOW_SYNCS {
        tuner.submitted(now, Load { in_flight: tuner.depth(), outstanding: 64 * 256 });
        tuner.mark_saturated();
        for _ in 0..threads {
            tuner.yields();
        }
        now += took;
        tuner.completed(now, took, bytes(tuner.setting), 64);
    }
}

/// Regression: 256 threads needed 20 to 40 windows to settle, and were a third slower until then.
#[test]
fn processor_bound_threads_settle_within_seven_windows() {
    let mut tuner = IoDepthTuner::new(16, 0);
    run_threads(&mut tuner, 64, 7, |Setting { depth, yields }| {
        100 + 20 * u64::from(depth == 1) + 20 * u64::from(yields)
    });
    assert_eq!(tuner.setting, Setting { depth: 1, yields: true });
    assert!(tuner.comparison.is_none());
}

#[test]
fn disk_bound_threads_get_a_greater_depth() {
    let mut tuner = IoDepthTuner::new(8, 0);
    run_threads(&mut tuner, 64, 60, |setting| 100 + 20 * u64::from(setting.depth.ilog2()));
    assert_eq!(tuner.comparison.map_or(tuner.setting, |comparison| comparison.present).depth, 8);
}

/// Regression: on a busy machine, yielding was tried six times in the first two seconds, which cost
/// an eighth of the throughput.
#[test]
fn a_candidate_that_lost_by_far_is_retried_much_later() {
    let mut tuner = IoDepthTuner::new(1, 0);
    let gave_way = std::cell::Cell::new(0);
    run_threads(&mut tuner, 64, 200, |setting| {
        gave_way.set(gave_way.get() + u32::from(setting.yields));
        if setting.yields { 15 } else { 100 }
    });

    // Yielding was tried in only two of the 200 windows.
    assert_eq!(gave_way.get(), 2 * WINDOW_SYNCS);
}

#[test]
fn a_few_threads_with_many_records_do_not_restart_the_search() {
    let mut tuner = IoDepthTuner::new(16, 0);
    run_threads(&mut tuner, 2, 2, |_| 100);
    assert_eq!(tuner.depth(), DEPTH_INITIAL);
}

#[test]
fn contention_does_not_change_a_fixed_depth() {
    let mut tuner = IoDepthTuner::new(16, 4);
    run_threads(&mut tuner, 64, 60, |setting| {
        assert_eq!(setting.depth, 4);
        100
    });
}

/// Regression: two occasional writers kept yielding after earlier contention, because no window
/// ended.
#[test]
fn yielding_applies_only_under_contention() {
    let mut tuner = IoDepthTuner::new(16, 0);
    tuner.setting.yields = true;
    tuner.records = 64 * RECORDS_SCALE;
    let mut now = Duration::ZERO;
    for write in 0..3 {
        tuner.submitted(now, Load { in_flight: 1, outstanding: 512 });
        assert_eq!(tuner.yields(), write < 1, "write {write}");
        tuner.completed(now + Duration::from_micros(100), Duration::from_micros(100), 512, 2);
        now += Duration::from_millis(10);
    }
    // Regression: the result was forgotten after every idle period and had to be found again.
    for _ in 0..2 {
        tuner.submitted(now, Load { in_flight: 1, outstanding: 64 * 256 });
        tuner.completed(now, Duration::from_micros(100), 64 * 256, 64);
    }
    assert!(tuner.yields(), "the contention is back");
}

#[test]
fn a_single_writer_causes_no_comparisons() {
    let mut tuner = IoDepthTuner::new(16, 0);
    let mut now = Duration::ZERO;
    for _ in 0..100_000 {
        tuner.submitted(now, Load { in_flight: 1, outstanding: 256 });
        now += Duration::from_micros(100);
        tuner.completed(now, Duration::from_micros(100), 256, 1);
        assert_eq!(tuner.depth(), DEPTH_INITIAL);
    }
}

#[test]
fn a_group_is_submitted_when_idle_large_or_old() {
    let mut tuner = IoDepthTuner::new(4, 0);
    let micros = Duration::from_micros;
    tuner.submitted(micros(0), Load { in_flight: 1, outstanding: 3000 });
    tuner.completed(micros(100), micros(100), 3000, 1);
    assert_eq!(tuner.target_len(), 1000);
    let due =
        |in_flight, len, age: u64| tuner.is_due(micros(500), in_flight, len, micros(500 - age));
    assert_eq!(due(0, 1, 0), Some(SubmitReason::Idle));
    assert_eq!(due(1, 1000, 0), Some(SubmitReason::Size));
    assert_eq!(due(1, 999, 50), None);
    assert_eq!(due(1, 999, 51), Some(SubmitReason::Age));
}
