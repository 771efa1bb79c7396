//! A storage for [GlueSQL](https://gluesql.org), with serializable transactions and indexes. It
//! works on a local store and on a replicated one.
//!
//! | keyspace | key | value |
//! |---|---|---|
//! | `schemas` | table | the schema |
//! | `rows` | table, primary key | the primary key, the values and the row's keys in `indexes` |
//! | `indexes` | table, index, indexed value, primary key | the row's key in `rows` |
//!
//! Every statement runs in a [`strandline::Transaction`]. If its commit fails with a conflict,
//! nothing was written and the caller can run it again.

use gluesql_core::ast::{IndexOperator, OrderByExpr};
use gluesql_core::chrono::Utc;
use gluesql_core::data::{Key, Schema, SchemaIndex, SchemaIndexOrd, Value};
use gluesql_core::error::{Error, IndexError, Result};
use gluesql_core::executor::{RowContext, evaluate_stateless};
use gluesql_core::plan::{StatementPlan, plan_scalar_expr};
use gluesql_core::planner;
use gluesql_core::store::{
    AlterTable, CustomFunction, CustomFunctionMut, Index, IndexMut, Metadata, Planner, RowIter,
    Store, StoreMut, Transaction,
};
use strandline::{Db, Iter, KeyRange, Keyspace};

/// A row as it is stored. Listing its index entries lets them be removed after a schema change.
type Record = (Key, Vec<Value>, Vec<Vec<u8>>);

/// One SQL session. Create one for each thread, from clones of the same [`Db`].
#[derive(Debug)]
pub struct Storage {
    db: Db,
    schemas: Keyspace,
    rows: Keyspace,
    indexes: Keyspace,
    transaction: Option<strandline::Transaction>,
    /// Whether a statement has failed after some of its writes, which must not be committed.
    is_aborted: bool,
}

impl Storage {
    /// Starts a session on `db`, and creates the keyspaces if necessary.
    ///
    /// # Errors
    ///
    /// Those of [`Db::keyspace`].
    pub fn new(db: Db) -> strandline::Result<Self> {
        let [schemas, rows, indexes] = ["schemas", "rows", "indexes"].map(|name| db.keyspace(name));
        let (schemas, rows, indexes) = (schemas?, rows?, indexes?);
        Ok(Self { db, schemas, rows, indexes, transaction: None, is_aborted: false })
    }

    /// GlueSQL plans a statement before it begins a transaction, so reads work without one.
    fn get<T: serde::de::DeserializeOwned>(
        &self,
        keyspace: &Keyspace,
        key: &[u8],
    ) -> Result<Option<T>> {
        let value = match &self.transaction {
            Some(transaction) => transaction.get(keyspace, key),
            None => keyspace.get(key),
        };
        value.map_err(failed)?.map(|value| decode(&value)).transpose()
    }

    fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Iter {
        match &self.transaction {
            Some(transaction) => transaction.range(keyspace, range),
            None => keyspace.range(range),
        }
    }

    /// Runs the writes of a statement, and aborts the transaction if they fail.
    fn write(&mut self, body: impl FnOnce(&mut Writes<'_>) -> Result<()>) -> Result<()> {
        let Self { schemas, rows, indexes, transaction, .. } = self;
        let transaction = transaction.as_mut().ok_or_else(|| failed("no transaction is open"))?;
        body(&mut Writes { transaction, schemas, rows, indexes })
            .inspect_err(|_| self.is_aborted = true)
    }

    fn existing_schema(&self, table: &str) -> Result<Schema> {
        self.fetch_schema(table)?.ok_or_else(|| IndexError::TableNotFound(table.into()).into())
    }
}

struct Writes<'a> {
    transaction: &'a mut strandline::Transaction,
    schemas: &'a Keyspace,
    rows: &'a Keyspace,
    indexes: &'a Keyspace,
}

impl Writes<'_> {
    fn put_row(&mut self, schema: &Schema, key: Key, values: Vec<Value>) -> Result<()> {
        let row_key = row_key(&schema.table_name, &key)?;
        self.delete_row(&row_key)?;

        let mut entries = Vec::new();
        for index in &schema.indexes {
            let value = indexed_value(schema, index, &values)?;
            let mut entry = prefix(&[schema.table_name.as_bytes(), index.name.as_bytes(), &value]);
            entry.extend(key.to_cmp_be_bytes()?);
            self.transaction.put(self.indexes, &entry, &row_key).map_err(failed)?;
            entries.push(entry);
        }

        let record: Record = (key, values, entries);
        self.transaction.put(self.rows, row_key, encode(&record)?).map_err(failed)
    }

    fn delete_row(&mut self, row_key: &[u8]) -> Result<()> {
        let Some(record) = self.transaction.get(self.rows, row_key).map_err(failed)? else {
            return Ok(());
        };
        for entry in decode::<Record>(&record)?.2 {
            self.transaction.delete(self.indexes, entry).map_err(failed)?;
        }
        self.transaction.delete(self.rows, row_key).map_err(failed)
    }
}

impl Store for Storage {
    fn fetch_schema(&self, table: &str) -> Result<Option<Schema>> {
        self.get(&self.schemas, table.as_bytes())
    }

    fn fetch_all_schemas(&self) -> Result<Vec<Schema>> {
        self.range(&self.schemas, ..).map(|pair| decode(&pair.map_err(failed)?.1)).collect()
    }

    fn fetch_data(&self, table: &str, key: &Key) -> Result<Option<Vec<Value>>> {
        Ok(self.get::<Record>(&self.rows, &row_key(table, key)?)?.map(|(_, values, _)| values))
    }

    fn scan_data<'a>(&'a self, table: &str) -> Result<RowIter<'a>> {
        Ok(Box::new(self.range(&self.rows, span(&[table.as_bytes()])).map(|pair| {
            let (key, values, _): Record = decode(&pair.map_err(failed)?.1)?;
            Ok((key, values))
        })))
    }
}

impl StoreMut for Storage {
    fn insert_schema(&mut self, schema: &Schema) -> Result<()> {
        self.write(|writes| {
            writes
                .transaction
                .put(writes.schemas, &schema.table_name, encode(schema)?)
                .map_err(failed)
        })
    }

    fn delete_schema(&mut self, table: &str) -> Result<()> {
        self.write(|writes| {
            for keyspace in [writes.rows, writes.indexes] {
                let all = span(&[table.as_bytes()]);
                writes.transaction.delete_range(keyspace, all).map_err(failed)?;
            }
            writes.transaction.delete(writes.schemas, table).map_err(failed)
        })
    }

    fn append_data(&mut self, table: &str, rows: Vec<Vec<Value>>) -> Result<()> {
        // Rows without a primary key are numbered in the order of their insertion.
        let last = self.range(&self.rows, span(&[table.as_bytes()])).next_back();
        let last = last.map(|pair| decode::<Record>(&pair.map_err(failed)?.1)).transpose()?;
        let next = match last {
            None => 0,
            Some((Key::U64(last), ..)) if last < u64::MAX / 2 => last + 1,
            Some(_) => return Err(failed(format!("the rows of {table} need a primary key"))),
        };
        self.insert_data(table, (next..).map(Key::U64).zip(rows).collect())
    }

    fn insert_data(&mut self, table: &str, rows: Vec<(Key, Vec<Value>)>) -> Result<()> {
        let schema = self.existing_schema(table)?;
        self.write(|writes| {
            for (key, values) in rows {
                writes.put_row(&schema, key, values)?;
            }
            Ok(())
        })
    }

    fn delete_data(&mut self, table: &str, keys: Vec<Key>) -> Result<()> {
        self.write(|writes| {
            for key in &keys {
                writes.delete_row(&row_key(table, key)?)?;
            }
            Ok(())
        })
    }
}

impl Index for Storage {
    fn scan_indexed_data<'a>(
        &'a self,
        table: &str,
        index: &str,
        is_ascending: Option<bool>,
        condition: Option<(&IndexOperator, Value)>,
    ) -> Result<RowIter<'a>> {
        // Another session may have dropped the index since the statement was planned.
        if !self.existing_schema(table)?.indexes.iter().any(|known| known.name == index) {
            return Err(IndexError::IndexNameDoesNotExist(index.into()).into());
        }

        let mut range = span(&[table.as_bytes(), index.as_bytes()]);
        if let Some((operator, value)) = condition {
            let equal = span(&[table.as_bytes(), index.as_bytes(), &value.to_cmp_be_bytes()?]);
            match operator {
                IndexOperator::Eq => range = equal,
                IndexOperator::Gt => range.start = equal.end,
                IndexOperator::GtEq => range.start = equal.start,
                IndexOperator::Lt => range.end = equal.start,
                IndexOperator::LtEq => range.end = equal.end,
            }
        }

        let rows = self.range(&self.indexes, range).map(|pair| {
            let record = self.get::<Record>(&self.rows, &pair.map_err(failed)?.1)?;
            let (key, values, _) = record.ok_or(IndexError::ConflictOnEmptyIndexValueScan)?;
            Ok((key, values))
        });
        Ok(if is_ascending == Some(false) { Box::new(rows.rev()) } else { Box::new(rows) })
    }
}

impl IndexMut for Storage {
    fn create_index(&mut self, table: &str, name: &str, column: &OrderByExpr) -> Result<()> {
        let mut schema = self.existing_schema(table)?;
        if schema.indexes.iter().any(|index| index.name == name) {
            return Err(IndexError::IndexNameAlreadyExists(name.into()).into());
        }
        schema.indexes.push(SchemaIndex {
            name: name.into(),
            expr: column.expr.clone(),
            order: SchemaIndexOrd::Both,
            created: Utc::now().naive_utc(),
        });

        // Writing each row again under the new schema creates its entry in the new index.
        let rows = self.scan_data(table)?.collect::<Result<_>>()?;
        self.insert_schema(&schema)?;
        self.insert_data(table, rows)
    }

    fn drop_index(&mut self, table: &str, name: &str) -> Result<()> {
        let mut schema = self.existing_schema(table)?;
        let Some(position) = schema.indexes.iter().position(|index| index.name == name) else {
            return Err(IndexError::IndexNameDoesNotExist(name.into()).into());
        };
        schema.indexes.remove(position);

        self.insert_schema(&schema)?;
        let entries = span(&[table.as_bytes(), name.as_bytes()]);
        self.write(|writes| {
            writes.transaction.delete_range(writes.indexes, entries).map_err(failed)
        })
    }
}

impl Transaction for Storage {
    /// GlueSQL calls this with `autocommit` before each statement, and without it for `BEGIN`.
    /// Returns whether GlueSQL must commit after the statement.
    fn begin(&mut self, autocommit: bool) -> Result<bool> {
        match self.transaction {
            Some(_) if autocommit => Ok(false),
            Some(_) => Err(failed("transactions cannot be nested")),
            None => {
                self.transaction = Some(self.db.transaction());
                self.is_aborted = false;
                Ok(autocommit)
            }
        }
    }

    fn rollback(&mut self) -> Result<()> {
        self.transaction = None;
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        match self.transaction.take() {
            None => Err(failed("no transaction is open")),
            Some(_) if self.is_aborted => Err(failed("a write has failed; nothing was committed")),
            Some(transaction) => transaction.commit().map(drop).map_err(failed),
        }
    }
}

impl Planner for Storage {
    /// The default plan, with a step that uses indexes.
    fn plan(&self, statement: StatementPlan) -> Result<StatementPlan> {
        let schemas = planner::fetch_schema_map(self, &statement)?;
        planner::validate(&schemas, &statement)?;

        let statement = planner::plan_schemaless(&schemas, statement)?;
        let statement = planner::plan_primary_key(&schemas, statement);
        let statement = planner::plan_index(&schemas, statement);
        Ok(planner::plan_aggregate(planner::plan_hash_join(&schemas, statement)))
    }
}

impl AlterTable for Storage {}
impl Metadata for Storage {}
impl CustomFunction for Storage {}
impl CustomFunctionMut for Storage {}

fn indexed_value(schema: &Schema, index: &SchemaIndex, values: &[Value]) -> Result<Vec<u8>> {
    let columns = schema.column_defs.iter().flatten().map(|column| column.name.clone());
    let columns: Vec<_> = columns.collect();
    let expression = plan_scalar_expr(index.expr.clone());
    let row = RowContext::RefVecData { columns: &columns, values };
    let value: Value = evaluate_stateless(Some(row), &expression)?.try_into()?;
    value.to_cmp_be_bytes()
}

/// Joins `parts` into a key prefix. A zero byte becomes `00 ff`, and each part ends with `00 00`.
/// The results thus sort like the lists, and the prefix of table `a` matches no key of table `ab`.
fn prefix(parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::new();
    for part in parts {
        for byte in *part {
            key.push(*byte);
            key.extend((*byte == 0).then_some(0xff));
        }
        key.extend([0, 0]);
    }
    key
}

/// Returns the range of the keys that start with the [`prefix`] of `parts`.
fn span(parts: &[&[u8]]) -> std::ops::Range<Vec<u8>> {
    let start = prefix(parts);

    // The prefix ends with `00 00`, so the first key beyond its range ends with `00 01`.
    let end = [&start[..start.len() - 1], &[1]].concat();
    start..end
}

fn row_key(table: &str, key: &Key) -> Result<Vec<u8>> {
    Ok([prefix(&[table.as_bytes()]), key.to_cmp_be_bytes()?].concat())
}

fn encode(value: &impl serde::Serialize) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(failed)
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::StorageMsg(error.to_string())
}
