//! Runs the gates of many connections against a model of a connection thread, on virtual time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use super::*;

const SECOND_US: u64 = 1_000_000;
const REQUEST_LEN: u64 = 300;
/// The requests in one read, and in a full socket buffer.
const READ_MAX: u64 = 54;
const BUFFERED_MAX: u64 = 330;
/// The processor time of a cycle besides its requests.
const CYCLE_US: u64 = 15;

/// A node, and clients that send at a fixed rate whether or not they get replies.
#[derive(Clone, Copy, Debug)]
struct Model {
    connections: u64,
    /// The processor time of an executed request. A rejection takes an eighth of it.
    request_us: u64,
    sync_us: u64,
    /// The rate of requests, in percent of what the processor can execute.
    load_percent: u64,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The requests of the second half that succeeded within 100 ms, in percent of the capacity.
    in_time_percent: u64,
    rejected: u64,
}

impl Model {
    fn run(self, overload: &Arc<Overload>, seconds: u64) -> Outcome {
        overload.target_us.store(20_000, Relaxed);
        overload.tick(0, Some(self.sync_us));
        let end_us = seconds * SECOND_US;
        let mut now_us = 0;
        let mut in_time = 0;
        let due_us = |id, number| {
            (number * self.connections + id) * self.request_us * 100 / self.load_percent
        };
        let waiting = |id, read, now_us| {
            (read..read + BUFFERED_MAX).take_while(|number| due_us(id, *number) <= now_us).count()
                as u64
        };
        // For each connection: its gate, the requests read so far, and those of its open cycle.
        let connection = |id| (Gate::new(overload.clone(), id), 0, None);
        let mut connections: Vec<_> = (0..self.connections).map(connection).collect();
        let mut ready: BinaryHeap<_> =
            (0..self.connections).map(|id| Reverse((due_us(id, 0), id))).collect();
        while let Some(Reverse((ready_us, id))) = ready.pop()
            && now_us < end_us
        {
            now_us = ready_us.max(now_us);
            let (gate, read, cycle) = &mut connections[usize::try_from(id).unwrap()];
            let next_us = if let Some(executed) = cycle.take() {
                let is_in_time =
                    |sent_us: &u64| *sent_us >= end_us / 2 && now_us - sent_us <= 100_000;
                let executed: std::ops::Range<u64> = executed;
                in_time +=
                    executed.map(|number| due_us(id, number)).filter(is_in_time).count() as u64;
                let pause = gate.end_cycle(now_us, || waiting(id, *read, now_us) * REQUEST_LEN);
                let pause_us = u64::try_from(pause.unwrap_or_default().as_micros()).unwrap();
                // A connection that has input continues at once.
                let next_us = due_us(id, *read).max(now_us + pause_us);
                if next_us > now_us { next_us } else { 0 }
            } else {
                let read_max = READ_MAX.max(gate.read_len() as u64 / REQUEST_LEN);
                let count = waiting(id, *read, now_us).min(read_max);
                gate.begin_cycle(now_us, count == read_max);
                let admitted = (0..count).filter(|_| serve(gate)).count() as u64;
                now_us += CYCLE_US + self.request_us * (8 * admitted + count - admitted) / 8;
                *cycle = Some(*read..*read + admitted);
                *read += count;
                now_us + if admitted > 0 { self.sync_us } else { 0 }
            };
            ready.push(Reverse((next_us, id)));
        }
        let in_time_percent = 100 * in_time * self.request_us / (end_us / 2);
        Outcome { in_time_percent, rejected: overload.counters.shed.load(Relaxed) }
    }
}

fn serve(gate: &mut Gate) -> bool {
    let is_admitted = gate.admit_quickly();
    if !is_admitted {
        gate.count_rejection();
    }
    gate.finish_request(usize::try_from(REQUEST_LEN).unwrap());
    is_admitted
}

/// The first model is a fast machine, the second a slow one, and the third has a slow disk.
fn models(load_percent: u64) -> [Model; 3] {
    [(64, 10, 1000), (64, 60, 5000), (256, 10, 30_000)].map(|(connections, request_us, sync_us)| {
        Model { connections, request_us, sync_us, load_percent }
    })
}

#[test]
fn a_node_near_its_capacity_rejects_nothing() {
    for model in models(90) {
        assert_eq!(model.run(&Arc::default(), 5).rejected, 0, "{model:?}");
    }
}

/// Rejections take processor time too, so the model cannot exceed 85 %.
#[test]
fn at_twice_its_capacity_a_node_keeps_most_of_it_and_then_recovers() {
    for model in models(200) {
        let overload = Arc::default();
        let outcome = model.run(&overload, 10);
        assert!(outcome.in_time_percent >= 70, "{model:?}: {outcome:?}");
        for tick in 40..80 {
            overload.tick(tick * SECOND_US / 4, None);
        }
        assert!(!overload.is_shedding(), "{model:?}");
    }
}
