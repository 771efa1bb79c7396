//! Functions that only the Python package needs. None of them is stable.
//!
//! A Python program chooses the types of a keyspace at run time, so it names them with strings, and
//! uses a handle of bytes.

use serde::de::DeserializeSeed;

use super::handles::closure;
use crate::keys::range::Bounds;
use crate::keys::typed::{key_decoder, wrong_type};
use crate::{Db, Keyspace, Result};

/// Opens a keyspace that records the Rust types with these names, as [bytes](Db::raw_keyspace).
/// Returns `None` if it does not exist and the call may not create it.
pub fn keyspace_of_types(
    db: &Db,
    name: &str,
    [key_type, value_type]: [&str; 2],
    expires: bool,
    creates: bool,
) -> Result<Option<Keyspace>> {
    enum Key {}
    enum Value {}

    let db = db.with_type_name::<Key>(key_type)?.with_type_name::<Value>(value_type)?;
    let wanted = db.layout::<Key, Value>(name, expires);
    if creates {
        return db.open_with(&wanted, |id, found| Ok(Some(db.handle(id, found))));
    }

    wanted.check_name()?;
    let found = db.find(name)?;
    found.map(|(id, found)| found.check(&wanted).map(|()| db.handle(id, found))).transpose()
}

/// Returns the handle in `db` of a keyspace that was opened in another `Db` of the same timeline.
/// It takes no lock of that one, so it also works in a child of `fork`.
pub fn same_keyspace(db: &Db, keyspace: &Keyspace) -> Result<Keyspace> {
    Ok(db.handle(keyspace.id_in(keyspace.store())?, (**keyspace.layout()).clone()))
}

/// Returns whether writes are slowed down or stopped, because flushes or compactions are behind.
pub fn is_throttled(db: &Db) -> bool {
    db.store().engine().is_ok_and(|engine| engine.write_rate().is_some())
}

/// Lets the running closure of `Db::transact` use its store directly from here on. The package has
/// its own rules, because Python can run unrelated code within a closure, such as a destructor.
pub fn end_closure_rules() {
    closure::end_rules();
}

/// Decodes a typed key of the keyspace with this name.
pub fn decode_key<'de, S: DeserializeSeed<'de>>(
    seed: S,
    key: &[u8],
    keyspace: &str,
) -> Result<S::Value> {
    key_decoder::decode_with(seed, key).map_err(|error| wrong_type(keyspace, error))
}

/// Returns the exclusive end of the keys that start with `prefix`, if there is one.
pub fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    Bounds::of_prefix(prefix).end
}
