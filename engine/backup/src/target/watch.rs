//! Shows from outside that a target hangs, long before its requests reach their time limits.
//!
//! A target is *silent* from its last answer on, or from the request that ends an idle time. A slow
//! link is silent too while it carries large objects, so the limit grows with their size:
//!
//! ```text
//! limit = 3 s + bytes that are being written / (1 MiB/s)
//! ```

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use strandline_disk::runtime;
use strandline_disk::sync::lock;
use strandline_engine::Value;

use super::{Objects, Outcome, Target};

const SILENCE_MAX: Duration = Duration::from_secs(3);
/// In bytes per second.
const WRITE_RATE_MIN: u64 = 1 << 20;

/// Watches the requests of the targets that it has [wrapped](Watch::wrap).
#[derive(Clone, Debug, Default)]
pub struct Watch(Arc<Mutex<Outstanding>>);

/// The requests that have no answer yet.
#[derive(Debug, Default)]
struct Outstanding {
    count: usize,
    written_len: u64,
    /// `None` while there are none.
    silent_since: Option<Instant>,
}

impl Watch {
    /// Returns a target like `target`, whose requests this watches.
    pub fn wrap(&self, target: &Target) -> Target {
        let objects = Watched { objects: Arc::clone(&target.objects), watch: self.clone() };
        Target { objects: Arc::new(objects), ..target.clone() }
    }

    /// Returns for how long the target has been silent, if that exceeds the limit.
    pub fn overdue(&self) -> Option<Duration> {
        lock(&self.0).overdue(runtime::now())
    }

    fn during<T>(&self, written_len: usize, request: impl FnOnce() -> T) -> T {
        lock(&self.0).begin(written_len as u64, runtime::now());
        let answer = request();
        lock(&self.0).end(written_len as u64, runtime::now());
        answer
    }
}

impl Outstanding {
    fn begin(&mut self, written_len: u64, now: Instant) {
        self.count += 1;
        self.written_len += written_len;
        self.silent_since.get_or_insert(now);
    }

    fn end(&mut self, written_len: u64, now: Instant) {
        self.count -= 1;
        self.written_len -= written_len;
        self.silent_since = (self.count > 0).then_some(now);
    }

    fn overdue(&self, now: Instant) -> Option<Duration> {
        let limit = SILENCE_MAX + Duration::from_secs(self.written_len / WRITE_RATE_MIN);
        Some(now - self.silent_since?).filter(|silence| *silence >= limit)
    }
}

#[derive(Debug)]
struct Watched {
    objects: Arc<dyn Objects>,
    watch: Watch,
}

#[deny(clippy::missing_trait_methods, reason = "a default would bypass the backend")]
impl Objects for Watched {
    fn put(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.watch.during(bytes.len(), || self.objects.put(key, bytes))
    }

    fn stage(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.watch.during(bytes.len(), || self.objects.stage(key, bytes))
    }

    fn mark(&self, key: &str) -> Outcome<()> {
        self.watch.during(0, || self.objects.mark(key))
    }

    fn width(&self) -> usize {
        self.objects.width()
    }

    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>> {
        self.watch.during(0, || self.objects.get(key))
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        self.watch.during(0, || self.objects.list(dir))
    }

    fn delete(&self, key: &str) -> Outcome<()> {
        self.watch.during(0, || self.objects.delete(key))
    }

    fn sync(&self, dir: &str) -> Outcome<()> {
        self.watch.during(0, || self.objects.sync(dir))
    }

    fn remove_empty_dir(&self, dir: &str) -> Outcome<()> {
        self.watch.during(0, || self.objects.remove_empty_dir(dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_overdue_after_a_silence_that_its_writes_do_not_explain() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let overdue = |requests: &Outstanding, seconds: [u64; 2]| {
            seconds.map(|second| requests.overdue(at(second)).map(|silence| silence.as_secs()))
        };

        let mut requests = Outstanding::default();
        requests.begin(100, at(10));
        assert_eq!(overdue(&requests, [12, 13]), [None, Some(3)]);
        requests.begin(8 << 20, at(13));
        assert_eq!(overdue(&requests, [20, 21]), [None, Some(11)]);
        requests.end(8 << 20, at(30));
        assert_eq!(overdue(&requests, [32, 33]), [None, Some(3)]);
        requests.end(100, at(40));
        assert_eq!(overdue(&requests, [40, 99]), [None, None]);
    }
}
