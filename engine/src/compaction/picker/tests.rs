//! Runs the picker's script, `tests.txt`. This command regenerates its outputs:
//!
//! ```sh
//! UPDATE_GOLDEN=1 cargo test -p strandline-engine --lib picker
//! ```
//!
//! | command | effect |
//! |---|---|
//! | `tree L0=5MiB L11=100MiB` | replaces the tree with these tables, newest first |
//! | `table L10=1B keys=b-c cells=8 tombstones=4` | adds a table |
//! | `running L10 L11` | starts a merge of the levels from the first to the second |
//! | `pick idle`, `pick busy` | prints the next task, and the levels with `*` at its inputs |
//!
//! By default, a table has the keys `a-z` and one cell for each MiB. `pick` also takes `obsolete=N`
//! for the number of obsolete cells, and `short-of-space`. Level 0 is due at two runs.

use super::*;
use crate::KeyspaceId;
use crate::compaction::range_locks::RangeLock;
use crate::compaction::speed::{SIZE_RATIO_MAX, SIZE_RATIO_MIN};
use crate::types::key::full_key;

const MIB: u64 = 1 << 20;

#[derive(Default)]
struct Levels {
    tables: [Vec<TableMeta>; LEVELS],
    running: Vec<std::sync::Arc<RangeLock>>,
}

impl Levels {
    fn run(&mut self, command: &str) -> String {
        match &command.split_whitespace().collect::<Vec<_>>()[..] {
            ["tree", tables @ ..] => {
                *self = Levels::default();
                for table in tables {
                    self.add(table, &[]);
                }
            }
            ["table", table, settings @ ..] => self.add(table, settings),
            ["running", first, last] => {
                let task = merge_levels(&self.shape(), parse_level(first)..parse_level(last) + 1);
                let range_lock = RangeLock::of(&task, &self.shape());
                self.running.push(range_lock.into());
            }
            ["pick", "idle", settings @ ..] => return self.pick(SIZE_RATIO_MAX, settings),
            ["pick", "busy", settings @ ..] => return self.pick(SIZE_RATIO_MIN, settings),
            _ => panic!("unknown command `{command}`"),
        }
        String::new()
    }

    fn shape(&self) -> Shape<'_> {
        self.tables.each_ref().map(|level| level.iter().collect())
    }

    fn add(&mut self, table: &str, settings: &[&str]) {
        let (level, size) = table.split_once('=').unwrap();
        let size = match size.strip_suffix("MiB") {
            Some(count) => count.parse::<u64>().unwrap() * MIB,
            None => size.strip_suffix('B').unwrap().parse().unwrap(),
        };
        let id = self.tables.iter().flatten().count() as u64;
        let mut table = TableMeta {
            id: TableId(id),
            purged: Index(id),
            size,
            cells: size / MIB,
            ..TableMeta::default()
        };

        let mut keys = ("a", "z");
        for setting in settings {
            match setting.split_once('=') {
                Some(("keys", range)) => keys = range.split_once('-').unwrap(),
                Some(("cells", count)) => table.cells = count.parse().unwrap(),
                Some(("tombstones", count)) => table.tombstones = count.parse().unwrap(),
                _ => panic!("unknown setting `{setting}`"),
            }
        }

        table.smallest = full_key(KeyspaceId::DEFAULT, keys.0.as_bytes());
        table.largest = full_key(KeyspaceId::DEFAULT, keys.1.as_bytes());
        self.tables[parse_level(level)].push(table);
    }

    fn pick(&self, size_ratio: u64, settings: &[&str]) -> String {
        let mut load = Load {
            size_ratio,
            obsolete_cells: 0,
            is_short_of_space: false,
            is_mostly_read: false,
            is_idle: false,
        };
        for setting in settings {
            match setting.split_once('=') {
                Some(("obsolete", count)) => load.obsolete_cells = count.parse().unwrap(),
                None if *setting == "short-of-space" => load.is_short_of_space = true,
                _ => panic!("unknown setting `{setting}`"),
            }
        }

        let options = Options { level_0_trigger: 2, table_size: MIB, ..Options::default() };
        match pick(&self.shape(), load, &options, &mut RangeLocks::new(self.running.clone())) {
            None => "nothing".into(),
            Some(Task::Move { tables, to }) => format!("move to L{to}{}", self.draw(&tables)),
            Some(Task::Merge(Inputs { tables, to, method: Method::Overlapping })) => {
                format!("merge into L{to}{}", self.draw(&tables))
            }
            Some(other) => format!("{other:?}"),
        }
    }

    /// Returns a line for each level in use, with `*` at the `inputs`.
    fn draw(&self, inputs: &[(u8, TableId)]) -> String {
        let mut text = String::new();
        let mut inputs = inputs.iter().peekable();
        for (level, tables) in (0..).zip(&self.tables).filter(|(_, tables)| !tables.is_empty()) {
            text += &format!("\nL{level:<2}");
            for TableMeta { id, size, .. } in tables {
                let size =
                    if *size < MIB { format!("{size}B") } else { format!("{}MiB", size / MIB) };
                let mark = if inputs.next_if_eq(&&(level, *id)).is_some() { '*' } else { ' ' };
                text += &format!(" {size:>7}{mark}");
            }
        }
        assert_eq!(inputs.next(), None, "the inputs are tables of the tree, newest first");
        text
    }
}

fn parse_level(name: &str) -> usize {
    name.strip_prefix('L').unwrap().parse().unwrap()
}

#[test]
fn the_picker_chooses_the_tasks_in_its_script() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/compaction/picker/tests.txt");
    strandline_test_script::check_file(path, Levels::default, Levels::run);
}
