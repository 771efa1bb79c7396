//! What the pacing finds, on disks that are functions.

use super::*;

/// Lets a disk whose rate is a function of the depth complete writes for some seconds.
fn run(pacing: &mut Pacing, seconds: u64, rate: impl Fn(usize) -> u64) -> Vec<usize> {
    let mut now = Duration::ZERO;
    let mut depths = Vec::new();
    while now < Duration::from_secs(seconds) {
        let depth = pacing.depth();
        pacing.submitted(now, Load { flights: depth, outstanding: 64 * 256 });
        pacing.is_bound();
        let took = Duration::from_micros(100);
        now += took;
        pacing.completed(now, took, rate(depth) / 10_000, 1);
        if depths.last() != Some(&depth) {
            depths.push(depth);
        }
    }
    depths
}

#[test]
fn finds_the_depth_at_which_most_is_acknowledged() {
    for best in [1_usize, 2, 4, 8, 16] {
        let mut pacing = Pacing::new(16, 0);
        let rate = |depth: usize| {
            let distance = depth.ilog2().abs_diff(best.ilog2());
            200_000_000 - u64::from(distance) * 30_000_000
        };
        run(&mut pacing, 20, rate);
        assert!(pacing.trial.is_some() || pacing.depth() == best, "{best}: {pacing:?}");
        let present = pacing.trial.map_or(pacing.setting, |trial| trial.present).depth;
        assert_eq!(present, best);
    }
}

/// One depth is better by a fifth, and windows differ by more than that. The best of two windows against the best of three
/// decided, and the log ran at the wrong depth for a good part of the time.
#[test]
fn a_noisy_machine_does_not_lead_it_astray() {
    for best in [1_usize, 4] {
        let mut pacing = Pacing::new(16, 0);
        let (mut now, mut random) = (Duration::ZERO, 1_u64);
        let (took, mut at_best) = (Duration::from_micros(200), 0);
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let depth = pacing.depth();
            let distance = u64::from(depth.ilog2().abs_diff(best.ilog2()));
            let bytes = (75 + (random >> 33) % 50) * (5 - distance);
            for _ in 0..WINDOW_SYNCS {
                pacing.submitted(now, Load { flights: depth, outstanding: 64 * 256 });
                pacing.is_bound();
                now += took;
                pacing.completed(now, took, bytes, 1);
            }
            at_best += u32::from(depth == best);
        }
        assert!(at_best > 19_000, "{at_best} of 20,000 windows at depth {best}");
    }
}

#[test]
fn where_it_makes_no_difference_it_stays_and_tries_ever_more_seldom() {
    let mut pacing = Pacing::new(16, 0);
    let changes = run(&mut pacing, 60, |_| 100_000_000).len();
    assert_eq!(pacing.trial.map_or(pacing.setting, |trial| trial.present).depth, DEPTH_FIRST);
    assert!(changes < 400, "{changes} changes in 7,500 windows");
}

/// As long as nobody else computes a crowd is faster if it gives way; afterwards it is much slower.
#[test]
fn a_crowd_gives_way_as_long_as_that_pays() {
    let mut pacing = Pacing::new(16, 0);
    let mut now = Duration::ZERO;
    let mut run = |records: u32, faster: u64| {
        let mut gave_way = 0;
        for write in 0..60_000 {
            let depth = pacing.depth();
            pacing.submitted(now, Load { flights: depth, outstanding: 64 * 256 });
            now += Duration::from_micros(100);
            let gives_way = pacing.gives_way();
            let bytes = if gives_way { faster } else { 100 };
            pacing.completed(now, Duration::from_micros(100), bytes, records);
            gave_way += u32::from(write >= 50_000 && gives_way);
        }
        gave_way
    };
    assert!(run(64, 130) > 9_000);
    assert!(run(64, 20) < 1_000);
    assert!(run(64, 130) > 9_000);
    assert_eq!(run(4, 130), 0, "there is no crowd");
}

/// Writes for so many windows, each of 64 records of so many threads, and of bytes that are a function of the setting.
fn run_threads(pacing: &mut Pacing, threads: u32, windows: u32, bytes: impl Fn(Setting) -> u64) {
    let (mut now, took) = (Duration::ZERO, Duration::from_micros(200));
    for _ in 0..windows * WINDOW_SYNCS {
        pacing.submitted(now, Load { flights: pacing.depth(), outstanding: 64 * 256 });
        pacing.is_bound();
        for _ in 0..threads {
            pacing.gives_way();
        }
        now += took;
        pacing.completed(now, took, bytes(pacing.setting), 64);
    }
}

/// It took 256 threads twenty to forty windows, and they were a third slower meanwhile.
#[test]
fn a_crowd_that_lacks_processors_has_settled_after_seven_windows() {
    let mut pacing = Pacing::new(16, 0);
    run_threads(&mut pacing, 64, 7, |Setting { depth, gives_way }| {
        100 + 20 * u64::from(depth == 1) + 20 * u64::from(gives_way)
    });
    assert_eq!(pacing.setting, Setting { depth: 1, gives_way: true });
    assert!(pacing.trial.is_none());
}

#[test]
fn a_crowd_that_lacks_writes_in_flight_gets_them() {
    let mut pacing = Pacing::new(8, 0);
    run_threads(&mut pacing, 64, 60, |setting| 100 + 20 * u64::from(setting.depth.ilog2()));
    assert_eq!(pacing.trial.map_or(pacing.setting, |trial| trial.present).depth, 8);
}

/// Beside programs that compute it was tried six times in the first two seconds, which cost an eighth of them.
#[test]
fn what_has_lost_by_far_is_tried_again_much_later() {
    let mut pacing = Pacing::new(1, 0);
    let gave_way = std::cell::Cell::new(0);
    run_threads(&mut pacing, 64, 200, |setting| {
        gave_way.set(gave_way.get() + u32::from(setting.gives_way));
        if setting.gives_way { 15 } else { 100 }
    });
    assert_eq!(gave_way.get(), 2 * WINDOW_SYNCS);
}

#[test]
fn a_few_threads_with_many_records_do_not_begin_anew() {
    let mut pacing = Pacing::new(16, 0);
    run_threads(&mut pacing, 2, 2, |_| 100);
    assert_eq!(pacing.depth(), DEPTH_FIRST);
}

#[test]
fn a_crowd_keeps_a_fixed_depth() {
    let mut pacing = Pacing::new(16, 4);
    run_threads(&mut pacing, 64, 60, |setting| {
        assert_eq!(setting.depth, 4);
        100
    });
}

/// Two who wrote now and then went on to give way, because a crowd had been there before, and no window ended any more.
#[test]
fn what_a_crowd_has_found_holds_for_crowds_only() {
    let mut pacing = Pacing::new(16, 0);
    (pacing.setting.gives_way, pacing.records) = (true, 64 * PARTS);
    let mut now = Duration::ZERO;
    for write in 0..3 {
        pacing.submitted(now, Load { flights: 1, outstanding: 512 });
        assert_eq!(pacing.gives_way(), write < 1, "write {write}");
        pacing.completed(now + Duration::from_micros(100), Duration::from_micros(100), 512, 2);
        now += Duration::from_millis(10);
    }
    // It was forgotten at the first rest, and found again only seconds later.
    for _ in 0..2 {
        pacing.submitted(now, Load { flights: 1, outstanding: 64 * 256 });
        pacing.completed(now, Duration::from_micros(100), 64 * 256, 64);
    }
    assert!(pacing.gives_way(), "the crowd is back");
}

#[test]
fn a_log_that_one_thread_uses_tries_nothing() {
    let mut pacing = Pacing::new(16, 0);
    let mut now = Duration::ZERO;
    for _ in 0..100_000 {
        pacing.submitted(now, Load { flights: 1, outstanding: 256 });
        now += Duration::from_micros(100);
        pacing.completed(now, Duration::from_micros(100), 256, 1);
        assert_eq!(pacing.depth(), DEPTH_FIRST);
    }
}

#[test]
fn a_group_goes_when_idle_large_or_old() {
    let mut pacing = Pacing::new(4, 0);
    let micros = Duration::from_micros;
    pacing.submitted(micros(0), Load { flights: 1, outstanding: 3000 });
    pacing.completed(micros(100), micros(100), 3000, 1);
    assert_eq!(pacing.target_len(), 1000);
    let due = |flights, len, age: u64| pacing.is_due(micros(500), flights, len, micros(500 - age));
    assert_eq!(due(0, 1, 0), Some(Why::Idle));
    assert_eq!(due(1, 1000, 0), Some(Why::Size));
    assert_eq!(due(1, 999, 50), None);
    assert_eq!(due(1, 999, 51), Some(Why::Age));
}
