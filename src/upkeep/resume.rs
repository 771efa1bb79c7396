//! Lets the engine's [`Resumer`](strandline_engine::Resumer) resume a local store after a disk error.

use strandline_engine::{Engine, Resumable};

use crate::writer::Writer;

impl Resumable for Writer {
    fn engine(&self) -> &Engine {
        self.engine()
    }

    fn should_resume(&self) -> bool {
        self.engine().should_resume()
    }

    fn try_to_resume(&self) {
        let _ = self.resume();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use strandline_disk::SimulatedDisk;
    use strandline_disk::pool::Next;
    use strandline_engine::{Backoff, Resumer};

    use super::*;
    use crate::fixture::wait_until;
    use crate::roles::local::journal::PageCache;
    use crate::testing::TestDisk;
    use crate::{Db, Durability, Error, Options};

    fn run(writer: &Writer, backoff: &mut Backoff, now: impl Fn() -> Instant) -> Next {
        Resumer::step(writer, backoff, now)
    }

    fn fail_from_now(disk: &SimulatedDisk) {
        disk.fail_writes_from(disk.operations(), u64::MAX);
    }

    /// Runs the job until it has made one attempt, and returns the seconds that it has paused.
    fn attempt(db: &Db, backoff: &mut Backoff, now: &mut Instant) -> u64 {
        let writer = db.store().writer().unwrap();
        let Next::After(pause) = run(&writer, backoff, || *now) else { panic!("no failure") };
        *now += pause;
        assert_eq!(run(&writer, backoff, || *now), Next::Now);
        pause.as_secs()
    }

    #[test]
    fn attempts_become_rarer_until_the_disk_works_and_no_write_is_lost() {
        let disk = SimulatedDisk::new(1);
        let options = Db::options().durability(Durability::Memory);
        let open = || TestDisk::new(Arc::clone(&disk)).open_with("/db", &options).unwrap();
        let db = open();
        db.put("before", "").unwrap();
        fail_from_now(&disk);
        assert!(matches!(db.sync(), Err(Error::Storage(_))));

        let mut backoff = Backoff::default();
        let mut now = Instant::now();
        let pauses = [(); 5].map(|()| attempt(&db, &mut backoff, &mut now));
        assert_eq!(pauses, [5, 10, 20, 40, 60]);
        assert!(db.put("refused", "").is_err() && db.contains_key("before").unwrap());

        disk.clear_faults();
        attempt(&db, &mut backoff, &mut now);
        assert_eq!(run(&db.store().writer().unwrap(), &mut backoff, || now), Next::WhenWoken);
        db.put("later", "").and_then(|()| db.sync()).unwrap();

        disk.power_cut();
        drop(db);
        let keys: Vec<_> = open().iter().keys().map(Result::unwrap).collect();
        assert_eq!(keys, [&b"before"[..], b"later"]);
    }

    #[test]
    fn a_write_that_has_failed_takes_effect_before_later_ones() {
        let disk = SimulatedDisk::new(1);
        let db = TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        let doomed = db.keyspace("doomed").unwrap();
        let mut tx = db.transaction();
        tx.put(&doomed, "key", "").unwrap();
        fail_from_now(&disk);
        assert!(matches!(db.drop_keyspace(&doomed), Err(Error::Storage(_))));

        disk.clear_faults();
        attempt(&db, &mut Backoff::default(), &mut Instant::now());
        assert!(matches!(tx.commit(), Err(Error::KeyspaceDropped { .. })));
    }

    fn open_with_jobs(disk: &Arc<SimulatedDisk>, options: &Options) -> Db {
        Db::open_on(disk.mount(), "/db".as_ref(), options, |_| PageCache::UNKNOWN).unwrap()
    }

    #[test]
    fn closing_saves_the_unsynced_writes_if_the_disk_works_again() {
        let disk = SimulatedDisk::new(1);
        let options = Db::options().durability(Durability::Memory);
        let db = open_with_jobs(&disk, &options.sync_interval(Duration::from_secs(3600)));
        db.put("key", "").unwrap();
        fail_from_now(&disk);
        db.sync().unwrap_err();

        disk.clear_faults();
        db.close().unwrap();
        disk.power_cut_losing(0..u64::MAX);
        assert!(open_with_jobs(&disk, &Db::options()).contains_key("key").unwrap());
    }

    #[test]
    #[ignore = "slow"]
    fn a_store_resumes_without_any_call() {
        let disk = SimulatedDisk::new(1);
        let db = open_with_jobs(&disk, &Db::options());
        fail_from_now(&disk);
        assert!(matches!(db.put("unknown", ""), Err(Error::Storage(_))));

        disk.clear_faults();
        wait_until(|| db.contains_key("unknown").unwrap());
        db.put("later", "").unwrap();
    }
}
