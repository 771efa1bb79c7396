//! Checks that every reader sees what a sorted map would show at its index, whatever the order of
//! applying, sealing, flushing, compacting, dropping, installing and reopening. Random steps run on
//! both the engine and the map, and each view is kept with a copy of the map.

use std::ops::Bound;

use super::*;
use crate::{Direction, InstallProgress, View, Worked};

const STEPS: usize = 1200;
const KEYSPACES: u64 = 4;

struct Run {
    seed: u64,
    random: Random,
    disk: Arc<SimulatedDisk>,
    engine: Engine,
    model: Model,
    log: Vec<Logged>,
    views: Vec<(View, Model)>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let disk = SimulatedDisk::new(seed);
        let engine = open(&disk).unwrap();
        let random = Random::new(seed);
        let model = Model::new();
        Run { seed, random, disk, engine, model, log: Vec::new(), views: Vec::new() }
    }

    fn append(&mut self, entry: Logged) {
        self.model.apply(&entry);
        self.log.push(entry);
        let index = Index(u64::try_from(self.log.len()).unwrap());
        apply(&self.engine, index, self.log.last().unwrap());
        assert_eq!(self.engine.applied(), index);
    }

    fn reopen(&mut self) {
        // Simulate the end of the process, which takes its views with it.
        self.views.clear();
        self.disk.kill();
        self.engine = open(&self.disk).unwrap();
        let flushed = self.engine.flushed();
        assert_eq!(self.engine.applied(), flushed);
        if flushed > Index(0) {
            assert_eq!(self.engine.machine_state(), machine_state(flushed));
        }
        for (index, entry) in (1..).map(Index).zip(&self.log) {
            if index > flushed {
                apply(&self.engine, index, entry);
            }
        }
    }

    /// Installs a checkpoint in a replica that has fallen behind, which then replays the rest.
    fn check_checkpoint(&mut self) {
        let checkpoint = self.engine.checkpoint();
        let disk = SimulatedDisk::new(self.seed);
        let replica = open(&disk).unwrap();
        let log = || (1..).map(Index).zip(&self.log);

        let behind = checkpoint.index().0.saturating_sub(self.random.below(60));
        for (index, entry) in log().take_while(|(index, _)| index.0 <= behind) {
            apply(&replica, index, entry);
            if index.0 + 30 == behind || index.0 + 10 == behind {
                replica.seal(machine_state(index));
                while replica.flush_work(index).unwrap() == Worked::Done {}
            }
        }

        stage(&disk, Path::new("/staging"), &checkpoint).unwrap();
        let mut install = replica.begin_install(Path::new("/staging")).unwrap();
        let mut checked = Default::default();
        while let InstallProgress::Part =
            replica.continue_install(&mut install, &mut checked).unwrap()
        {}
        replica.finish_install(&install).unwrap();

        for (index, entry) in log().filter(|(index, _)| *index > checkpoint.index()) {
            apply(&replica, index, entry);
        }
        self.model.check(&replica.view(), &format!("seed {}, replica", self.seed));
    }

    fn random_range(&mut self) -> Range {
        let mut bound = || match self.random.below(3) {
            0 => Bound::Unbounded,
            1 => Bound::Included(random_key(&mut self.random)),
            _ => Bound::Excluded(random_key(&mut self.random)),
        };
        let start = bound();
        let end = bound();
        let is_forward = self.random.chance(500);
        let direction = if is_forward { Direction::Forward } else { Direction::Backward };
        Range { start, end, direction }
    }

    fn check_view(&mut self) {
        let range = self.random_range();
        let key = random_key(&mut self.random);
        let which = self.random.index(self.views.len());
        let (view, model) = &self.views[which];
        for number in 0..4 {
            let id = KeyspaceId(number);
            let empty = Pairs::new();
            let pairs = model.pairs(id).unwrap_or(&empty);
            let within = pairs.iter().filter(|(key, _)| range.contains(key));
            let mut expected: Vec<_> =
                within.map(|(key, value)| (key.clone(), value.clone())).collect();
            if range.direction == Direction::Backward {
                expected.reverse();
            }
            let seed = self.seed;
            assert_eq!(collect(view, id, range.clone()), expected, "seed {seed}, {range:?}");
            let value = view.get(id, &key).unwrap().map(|value| value.to_vec());
            assert_eq!(value.as_ref(), pairs.get(&key), "seed {seed}, get {key:?}");
        }
    }

    fn step(&mut self) {
        match self.random.below(100) {
            0..40 => {
                let batch = random_batch(&mut self.random, KEYSPACES, 6);
                self.append(Logged::Batch(batch));
            }
            40..42 => {
                let name = format!("keyspace {}", self.random.below(3));
                self.append(Logged::Create(name));
            }
            42 => {
                let id = KeyspaceId(1 + u32::try_from(self.random.below(3)).unwrap());
                self.append(Logged::Drop(id));
            }
            43..50 => self.engine.seal(machine_state(self.engine.applied())),
            50..60 => {
                // Compactions start and finish in any order, as they do on several threads.
                for _ in 0..self.random.below(8) {
                    let slot = self.random.index(self.engine.slots.len());
                    self.engine.compact_in(slot, None).unwrap();
                }
            }
            60..75 => {
                let applied = self.engine.applied().0;
                let synced = applied - self.random.below(5).min(applied);
                for _ in 0..self.random.below(8) {
                    self.engine.work(Index(synced)).unwrap();
                }
                assert!(self.engine.flushed() <= Index(synced).max(self.engine.trimmable()));
            }
            75..78 => work_all(&self.engine),
            78..83 => {
                if self.views.len() < 6 {
                    self.views.push((self.engine.view(), self.model.clone()));
                }
            }
            83..86 => {
                if !self.views.is_empty() {
                    let which = self.random.index(self.views.len());
                    self.views.swap_remove(which);
                }
            }
            86..97 => {
                if !self.views.is_empty() {
                    self.check_view();
                }
            }
            97 => self.reopen(),
            98 if self.random.chance(400) => self.check_checkpoint(),
            _ => {
                let key = random_key(&mut self.random);
                let value = self.engine.get(KeyspaceId::DEFAULT, &key).unwrap();
                let expected = self.model.pairs(KeyspaceId::DEFAULT).unwrap().get(&key);
                assert_eq!(value.map(|value| value.to_vec()).as_ref(), expected);
            }
        }
    }
}

fn run(seed: u64) {
    println!("seed {seed}");
    let mut run = Run::new(seed);
    for _ in 0..STEPS {
        run.step();
    }
    let context = format!("seed {seed}");
    run.model.check(&run.engine.view(), &context);
    let digest = run.engine.view().digest().unwrap();
    run.engine.seal(machine_state(run.engine.applied()));
    run.views.clear();
    work_all(&run.engine);
    run.model.check(&run.engine.view(), &context);
    assert_eq!(
        run.engine.view().digest().unwrap(),
        digest,
        "{context}: the digest does not depend on the layout"
    );
    let report = run.engine.verify();
    assert!(report.is_clean() && report.manifest, "{context}: {report:?}");
    run.reopen();
    assert_eq!(run.engine.flushed(), run.engine.applied());
    assert_eq!(run.engine.view().digest().unwrap(), digest, "{context}: after reopening");
    let stats = run.engine.stats();
    assert_eq!(stats.obsolete_tables, 0, "{context}");
    assert_eq!(stats.values.live_bytes, values::pointed_at(&run.engine), "{context}");
    // Only the live tables, one manifest and `CURRENT` may remain.
    let tables: usize = stats.levels.iter().map(|level| level.tables).sum();
    assert_eq!(
        run.disk.files().len(),
        tables + stats.values.files + 2,
        "{context}: {:?}",
        run.disk.files()
    );
}

#[test]
fn the_engine_reads_like_a_sorted_map() {
    for seed in seeds(0..24).step_by(sweep_stride(1, 3)) {
        run(seed);
    }
}

#[test]
fn replicas_with_different_layouts_have_equal_digests() {
    let mut random = Random::new(7);
    let [a, b] = [1, 2].map(|seed| open(&SimulatedDisk::new(seed)).unwrap());
    for index in (1..400).map(Index) {
        let batch = random_batch(&mut random, 1, 4);
        for engine in [&a, &b] {
            engine.apply(index, &batch);
        }
        if index.0 % 20 == 0 {
            b.seal(Vec::new());
            work_all(&b);
        }
    }
    assert!(b.stats().compactions > 0);
    assert_eq!(a.view().digest().unwrap(), b.view().digest().unwrap());
    let mut batch = Batch::new();
    batch.put(KeyspaceId::DEFAULT, b"one more", b"").unwrap();
    a.apply(Index(400), &batch);
    assert_ne!(a.view().digest().unwrap(), b.view().digest().unwrap());
}

#[test]
fn a_view_outlives_the_engine_and_keeps_its_files() {
    let disk = SimulatedDisk::new(3);
    let engine = open(&disk).unwrap();
    let mut random = Random::new(3);
    let mut model = Model::new();
    let mut index = Index(0);
    let mut fill = |engine: &Engine, model: &mut Model| {
        for _ in 0..150 {
            index.0 += 1;
            let entry = Logged::Batch(random_batch(&mut random, 1, 4));
            model.apply(&entry);
            apply(engine, index, &entry);
            if index.0.is_multiple_of(30) {
                engine.seal(Vec::new());
                work_all(engine);
            }
        }
    };
    fill(&engine, &mut model);
    let view = engine.view();
    let held = model.clone();
    fill(&engine, &mut model);
    assert!(engine.stats().obsolete_tables > 0, "the view holds tables that were replaced");
    held.check(&view, "while the engine runs");
    drop(engine);
    held.check(&view, "after the engine");
}

/// Regression: obsolete tables were not removed while there was something to compact, and the disk
/// filled up.
#[test]
fn obsolete_tables_are_removed_between_compactions() {
    let engine = open(&SimulatedDisk::new(3)).unwrap();
    let mut random = Random::new(3);
    for index in 1..=1500 {
        apply(&engine, Index(index), &Logged::Batch(random_batch(&mut random, 1, 4)));
        if index.is_multiple_of(10) {
            engine.seal(Vec::new());
            while engine.flush_work(Index(index)).unwrap() == Worked::Done {}
        }
    }
    let mut most = 0;
    while engine.compact_work().unwrap() == Worked::Done {
        most = most.max(engine.stats().obsolete_tables);
    }
    assert!((1..50).contains(&most), "{most} of {}", engine.stats().tables_removed);
}

/// Regression: one open view made flushes and compactions keep every later version.
#[test]
fn an_open_view_costs_only_the_versions_that_it_sees() {
    let disk = SimulatedDisk::new(4);
    let engine = open(&disk).unwrap();
    let put = |index: u64| {
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", &index.to_le_bytes()).unwrap();
        engine.apply(Index(index), &batch);
        if index % 10 == 1 {
            engine.seal(Vec::new());
            work_all(&engine);
        }
    };

    put(1);
    let view = engine.view();
    (2..=201).for_each(put);

    let cells: u64 = engine.state().version.tables().map(|table| table.meta().cells).sum();
    assert!(cells <= 2, "{cells} versions");
    assert_eq!(view.get(KeyspaceId::DEFAULT, b"key").unwrap().unwrap(), 1_u64.to_le_bytes());

    let files = tables(&disk).len();
    drop(view);
    work_all(&engine);
    assert_eq!(tables(&disk).len(), files - 1);
}

/// Regression: a pair had the same digest as an empty keyspace.
#[test]
fn digest_depends_on_keyspaces() {
    let disks = [1, 2].map(SimulatedDisk::new);
    let [a, b] = disks.each_ref().map(|disk| open(disk).unwrap());
    apply(&a, Index(1), &Logged::Create("x".into()));
    let mut batch = Batch::new();
    batch.put(KeyspaceId::DEFAULT, &1_u32.to_le_bytes(), b"x").unwrap();
    apply(&b, Index(1), &Logged::Batch(batch));
    assert_ne!(a.view().digest().unwrap(), b.view().digest().unwrap());
}

/// Regression: a view at the previous index already showed the new keyspace.
#[test]
fn a_keyspace_is_visible_from_the_entry_that_created_it() {
    let engine = open(&SimulatedDisk::new(1)).unwrap();
    engine.create_keyspace(Index(1), "x").unwrap();
    assert_eq!((engine.view().index(), engine.view().keyspaces().len()), (Index(1), 2));
}
