//! Reads and recreates the properties of a keyspace without its Rust types, for `store-admin`.

use crate::api::handles::schemas;
use crate::keys::layout::Layout;
use crate::{Db, Keyspace, Result};

/// All that a store records about a keyspace besides its name and its pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    /// The names of its key and value types, or `None` for plain bytes.
    pub types: Option<String>,
    /// Whether its keys can have a time to live.
    pub expires: bool,
    /// The encoded shape of its keys and the fields of its values, if they were recorded.
    pub schema: Option<Vec<u8>>,
}

impl Db {
    /// Returns the definition of `keyspace`.
    #[doc(hidden)]
    pub fn definition(&self, keyspace: &Keyspace) -> Result<Definition> {
        let layout = keyspace.layout();
        let schema = schemas::read_row(self.store(), keyspace.id_in(self.store())?)?;
        Ok(Definition {
            types: layout.type_names().map(String::from),
            expires: layout.expires(),
            schema: schema.map(|schema| schema.to_vec()),
        })
    }

    /// Opens a keyspace as bytes, like a program with the types of `definition` would: it creates
    /// the keyspace if necessary, and refuses one that is not compatible.
    #[doc(hidden)]
    pub fn define_keyspace(&self, name: &str, definition: &Definition) -> Result<Keyspace> {
        let wanted = Layout::described(name, definition.types.as_deref(), definition.expires)?;
        let (id, found) = self.find_or_create(&wanted)?;
        found.check(&wanted)?;
        if let Some(schema) = &definition.schema {
            schemas::reserve_internal_keyspace(self.store())?;
            schemas::merge(self.store(), id, name, schema)?;
        }
        Ok(self.handle(id, found))
    }
}
