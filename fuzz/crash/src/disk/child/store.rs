//! Makes the writes of the workload in a real store, and compares a snapshot with them.

use strandline::{Batch, Db, Durability, Keyspace, Readable, Snapshot, Transaction, Value};
use strandline_disk::random::Random;

use crate::FailureKind;
use crate::disk::life::Stop;
use crate::disk::workload::{
    ACCOUNTS, Call, Contents, Counts, Edit, SLOTS, Workload, Write, Writer,
};

pub(super) type Result<T = ()> = std::result::Result<T, Stop>;

/// The keyspaces among which the writers' blocks are divided.
pub(super) const DATA: [&str; 3] = ["default", "red", "green"];

/// The keyspaces with the head of each writer, and with the balance of each account.
pub(super) const HEADS: &str = "heads";
pub(super) const BALANCES: &str = "accounts";

/// A store with the keyspaces of the workload.
pub(super) struct Store {
    db: Db,
    workload: Workload,
    heads: Keyspace,
    accounts: Keyspace,
    data: Vec<Keyspace>,
}

/// Adds the edits of a write and the writer's head to a batch, a transaction or an ingestion, which
/// have the same methods but no common trait.
macro_rules! add_edits {
    ($target:expr, $store:expr, $writer:expr, $write:expr, $number:expr) => {{
        let keyspace = $store.keyspace($writer);
        let prefix = $writer.prefix($write.block);
        for edit in &$write.edits {
            match edit {
                Edit::Put(slot, value) => {
                    $target.put(keyspace, key(&prefix, *slot), value.bytes())?
                }
                Edit::Delete(slot) => $target.delete(keyspace, key(&prefix, *slot))?,
                Edit::DeleteRange(slots) => $target
                    .delete_range(keyspace, key(&prefix, slots.start)..key(&prefix, slots.end))?,
            }
        }
        if $write.call != Call::Single {
            $target.put(&$store.heads, head_key($writer), ($number + 1).to_string())?;
        }
    }};
}

impl Store {
    pub(super) fn new(db: Db, workload: Workload) -> Result<Store> {
        let heads = db.keyspace(HEADS)?;
        let accounts = db.keyspace(BALANCES)?;
        let data = DATA.iter().map(|name| db.keyspace(name)).collect::<strandline::Result<_>>()?;
        Ok(Store { db, workload, heads, accounts, data })
    }

    pub(super) fn db(&self) -> &Db {
        &self.db
    }

    pub(super) fn close(&self) -> Result {
        Ok(self.db.clone().close()?)
    }

    pub(super) fn keyspace(&self, writer: &Writer) -> &Keyspace {
        &self.data[writer.id() % DATA.len()]
    }

    /// Commits `write`, which has this number. Only a batch or a transaction uses `durability`.
    pub(super) fn write(
        &self,
        writer: &Writer,
        number: u64,
        write: &Write,
        durability: Durability,
        random: &mut Random,
    ) -> Result {
        match write.call {
            Call::Single => self.write_single(writer, write)?,
            Call::Batch => {
                let mut batch = self.batch(writer, number, write)?;
                batch.set_durability(durability);
                batch.commit()?;
            }
            Call::Transaction => self.db.transact(|tx| -> Result {
                tx.set_durability(durability);
                self.transfer(tx, random)?;
                add_edits!(tx, self, writer, write, number);
                Ok(())
            })?,
            Call::Ingestion => {
                let mut ingestion = self.db.ingest();
                add_edits!(ingestion, self, writer, write, number);
                ingestion.commit()?;
            }
        }

        Ok(())
    }

    /// Returns `write`, which has this number, as a batch. It changes no account.
    pub(super) fn batch(&self, writer: &Writer, number: u64, write: &Write) -> Result<Batch> {
        let mut batch = self.db.batch();
        add_edits!(batch, self, writer, write, number);
        Ok(batch)
    }

    fn write_single(&self, writer: &Writer, write: &Write) -> strandline::Result<()> {
        let keyspace = self.keyspace(writer);
        let prefix = writer.prefix(write.block);
        match &write.edits[..] {
            [Edit::Put(slot, value)] => keyspace.put(key(&prefix, *slot), value.bytes()),
            [Edit::Delete(slot)] => keyspace.delete(key(&prefix, *slot)),
            [Edit::DeleteRange(slots)] => {
                keyspace.delete_range(key(&prefix, slots.start)..key(&prefix, slots.end))
            }
            _ => unreachable!("a single write has one edit"),
        }
    }

    /// Moves an amount between two accounts. All accounts start at 0, so their sum is always 0.
    fn transfer(&self, tx: &mut Transaction, random: &mut Random) -> Result {
        let amount = 1 + random.below(1000).cast_signed();
        for change in [-amount, amount] {
            // Low numbers are likelier, so that some accounts are contended.
            let account = format!("{:02}", random.index(ACCOUNTS).min(random.index(ACCOUNTS)));
            let balance: i64 = number_in(tx.get(&self.accounts, &account)?)?;
            tx.put(&self.accounts, &account, (balance + change).to_string())?;
        }
        Ok(())
    }

    /// Checks that the writer's own thread reads the last edit of its last write.
    pub(super) fn read_back(&self, writer: &Writer, write: &Write) -> Result {
        let (slot, expected) = match write.edits.last().expect("a write has an edit") {
            Edit::Put(slot, value) => (*slot, Some(value)),
            Edit::Delete(slot) => (*slot, None),
            Edit::DeleteRange(slots) => (slots.start, None),
        };

        let key = key(&writer.prefix(write.block), slot);
        let is_right = match (expected, self.keyspace(writer).get(&key)?) {
            (Some(expected), Some(found)) => expected.matches(&found),
            (expected, found) => expected.is_none() && found.is_none(),
        };
        if is_right {
            return Ok(());
        }
        Err(Stop::wrong(format!("a read of the key {key} misses the write that has just returned")))
    }

    pub(super) fn view(&self) -> View<'_> {
        View { store: self, snapshot: self.db.snapshot() }
    }
}

fn key(prefix: &str, slot: usize) -> String {
    format!("{prefix}{slot:04}")
}

pub(super) fn head_key(writer: &Writer) -> String {
    format!("{:02}", writer.id())
}

/// Decodes a head or a balance, which is 0 if it does not exist.
pub(super) fn number_in<T: std::str::FromStr + Default>(value: Option<Value>) -> Result<T> {
    let Some(value) = value else { return Ok(T::default()) };
    let number = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Stop::wrong("a key that should hold a number has another value".into()))
}

/// The ways to read a block.
#[derive(Clone, Copy)]
pub(super) enum Access {
    Forward,
    Backward,
    Lookups,
}

/// One state of a store.
pub(super) struct View<'a> {
    store: &'a Store,
    snapshot: Snapshot,
}

impl View<'_> {
    /// Returns the number of a writer's writes up to the last one that was not a single write.
    pub(super) fn head(&self, writer: &Writer) -> Result<u64> {
        number_in(self.snapshot.get(&self.store.heads, head_key(writer))?)
    }

    /// Returns how many writes of a writer the store has.
    ///
    /// The head gives a lower bound, and the single writes after it are found in their block. If
    /// several counts fit, such as after the deletion of a missing key, this is the highest. If
    /// none fits, it is the highest that the head allows, and a check of that block then fails.
    pub(super) fn count(&self, writer: &Writer) -> Result<u64> {
        let head = self.head(writer)?;
        let Some(last) = head.checked_sub(1) else { return Ok(0) };
        let block = writer.block_of(last);
        let found = self.read(writer, block, Access::Forward)?;

        let mut expected = writer.contents(block, head);
        let mut fitting = None;
        let mut count = head;
        loop {
            if difference(&expected, &found).is_none() {
                fitting = Some(count);
            }
            let write = writer.write(count);
            if write.call != Call::Single {
                return Ok(fitting.unwrap_or(count));
            }
            write.apply_to(&mut expected);
            count += 1;
        }
    }

    pub(super) fn counts(&self) -> Result<Counts> {
        let mut counts = Counts::default();
        for writer in self.store.workload.writers() {
            counts[writer.id()] = self.count(&writer)?;
        }
        Ok(counts)
    }

    fn read(&self, writer: &Writer, block: u64, access: Access) -> Result<Vec<Option<Value>>> {
        let keyspace = self.snapshot.view(self.store.keyspace(writer));
        let prefix = writer.prefix(block);
        let pairs: Box<dyn Iterator<Item = _>> = match access {
            Access::Forward => Box::new(keyspace.prefix(&prefix)),
            Access::Backward => Box::new(keyspace.prefix(&prefix).rev()),
            Access::Lookups => {
                let keys: Vec<_> = (0..SLOTS).map(|slot| key(&prefix, slot)).collect();
                return Ok(keyspace.multi_get(&keys)?);
            }
        };

        let mut values = vec![None; SLOTS];
        for pair in pairs {
            let (key, value) = pair?;
            let slot = key.strip_prefix(prefix.as_bytes()).and_then(|end| str::from_utf8(end).ok());
            let slot = slot.and_then(|slot| values.get_mut(slot.parse::<usize>().ok()?));
            let Some(slot @ None) = slot else {
                let key = key.escape_ascii();
                return Err(Stop::wrong(format!("a scan has the key {key} twice, or wrongly")));
            };
            *slot = Some(value);
        }
        Ok(values)
    }

    /// Checks that a block holds the first `count` writes. Returns the number of its keys.
    pub(super) fn check_block(
        &self,
        writer: &Writer,
        block: u64,
        count: u64,
        access: Access,
    ) -> Result<usize> {
        let expected = writer.contents(block, count);
        let Some((slot, fate)) = difference(&expected, &self.read(writer, block, access)?) else {
            return Ok(expected.iter().flatten().count());
        };

        let key = key(&writer.prefix(block), slot);
        let keyspace = self.store.keyspace(writer).name();
        Err(Stop::wrong(format!(
            "the key {key} in the keyspace {keyspace} {fate}, so one of the first {count} writes \
             of writer {} is lost or torn",
            writer.id()
        )))
    }

    pub(super) fn check_accounts(&self) -> Result {
        let mut sum = 0;
        for pair in self.snapshot.iter(&self.store.accounts) {
            sum += number_in::<i64>(Some(pair?.1))?;
        }
        if sum == 0 {
            return Ok(());
        }
        Err(Stop::wrong(format!(
            "the accounts add up to {sum} instead of 0, so a transaction is torn or not isolated"
        )))
    }

    /// Checks the blocks of the writes from `checked` to `counts`, and one other of each writer.
    pub(super) fn check_recent(
        &self,
        checked: &Counts,
        counts: &Counts,
        random: &mut Random,
    ) -> Result {
        for writer in self.store.workload.writers() {
            let count = counts[writer.id()];
            let mut blocks = writer.blocks_of(checked[writer.id()].saturating_sub(1)..count);
            blocks.push(writer.block_of(random.below(count.max(1))));

            for block in blocks {
                self.check_block(&writer, block, count, Access::Forward)?;
            }
        }
        self.check_accounts()
    }

    /// Checks every key.
    pub(super) fn check_all(&self, counts: &Counts) -> Result {
        let mut expected = 0;
        for writer in self.store.workload.writers() {
            let count = counts[writer.id()];
            for block in writer.blocks_of(0..count) {
                expected += self.check_block(&writer, block, count, Access::Forward)?;
            }
        }

        // This finds keys outside the blocks that were written.
        let mut found = 0;
        for keyspace in &self.store.data {
            found += self.snapshot.iter(keyspace).try_count()?;
        }
        if found != expected {
            return Err(Stop::wrong(format!("there are {found} keys instead of {expected}")));
        }
        self.check_accounts()
    }
}

/// Returns the first slot with a wrong value, and what is wrong.
fn difference(expected: &Contents, found: &[Option<Value>]) -> Option<(usize, &'static str)> {
    expected.iter().zip(found).enumerate().find_map(|(slot, pair)| match pair {
        (Some(_), None) => Some((slot, "is missing")),
        (None, Some(_)) => Some((slot, "should not exist")),
        (Some(expected), Some(found)) if !expected.matches(found) => {
            Some((slot, "has another value"))
        }
        _ => None,
    })
}

/// Fails if a store with the writes `counts` lacks some of those that are `promised`.
pub(super) fn require(promised: &Counts, counts: &Counts) -> Result {
    let Some(writer) = (0..counts.len()).find(|&writer| counts[writer] < promised[writer]) else {
        return Ok(());
    };
    let message = format!(
        "it has {} writes of writer {writer}, but {} were acknowledged",
        counts[writer], promised[writer]
    );
    Err(Stop::Finding(FailureKind::LostWrite, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a store with the first `count` writes of writer 0.
    fn store_with(count: u64) -> (Store, Writer) {
        let workload = Workload::new(1, 0);
        let store = Store::new(Db::temporary().unwrap(), workload).unwrap();
        let writer = workload.writer(0);
        for number in 0..count {
            let write = writer.write(number);
            store.write(&writer, number, &write, Durability::Memory, &mut Random::new(1)).unwrap();
            assert!(store.view().count(&writer).unwrap() > number);
        }
        (store, writer)
    }

    fn check(store: &Store) -> [Result; 2] {
        let view = store.view();
        let counts = view.counts().unwrap();
        [
            view.check_recent(&Counts::default(), &counts, &mut Random::new(1)),
            view.check_all(&counts),
        ]
    }

    #[test]
    fn each_half_of_a_torn_batch_is_noticed() {
        let writer = store_with(0).1;
        let is_large = |write: Write| write.call == Call::Batch && write.edits.len() > 10;
        let number = (1..).find(|number| is_large(writer.write(*number))).unwrap();

        for has_head in [false, true] {
            let (store, _) = store_with(number);
            assert_eq!(check(&store), [Ok(()), Ok(())]);

            let mut write = writer.write(number);
            write.edits.truncate(5);
            let head = store.heads.get("00").unwrap().unwrap();
            store.write(&writer, number, &write, Durability::Memory, &mut Random::new(1)).unwrap();
            if !has_head {
                store.heads.put("00", &head[..]).unwrap();
            }
            assert!(check(&store).iter().all(Result::is_err), "{has_head}");
        }
    }

    #[test]
    fn a_wrong_balance_and_a_foreign_key_are_noticed() {
        let (store, _) = store_with(3);
        store.db.put("stranger", "").unwrap();
        assert!(check(&store)[1].is_err());

        store.db.delete("stranger").unwrap();
        store.accounts.put("99", "1").unwrap();
        assert!(check(&store).iter().all(Result::is_err));
    }
}
