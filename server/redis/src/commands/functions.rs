//! The libraries of `FUNCTION`: their rows, and the subcommands that read and change them.
//!
//! A group stores one row with the code of each library, and one that describes each function. The
//! rows belong to no database and no slot. They are therefore replicated and backed up like any
//! other, and `FLUSHALL` leaves them alone. This module knows no Lua: the caller passes a function
//! that runs the code of a library and reports what it registers.
//!
//! Once a prefix has been spread, one more row has the *version* of the libraries, which the home
//! raises with each change. The other groups of its database take their libraries from it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use strandline_engine::{Range, Read};

use super::object::{subcommand_arity, unknown_subcommand};
use crate::commands::prelude::*;
use crate::encoding::{ELEMENTS, key};
use crate::error::malformed;
use crate::rdb::input::{Input, push_string};
use crate::rdb::{self, FUNCTION};
use crate::slots::SlotChange;
use crate::slots::rows::Rows;
use crate::state::budget::Budget;

/// The most bytes in the rows of all libraries. They must fit in the last piece of a slot move.
pub const LEN_MAX: usize = 8 << 20;

/// The reply to `FUNCTION DELETE` for a library that does not exist.
pub const LIBRARY_NOT_FOUND: &str = "ERR Library not found";

/// The bytes that follow [`key::FUNCTIONS_PREFIX`] in the three kinds of row.
const FUNCTION_ROW: u8 = b'f';
const LIBRARY_ROW: u8 = b'l';
const VERSION_ROW: u8 = b'v';

/// The RDB version of the payloads of `FUNCTION DUMP`, which is that of Redis 7.0.
const PAYLOAD_VERSION: u16 = 10;

/// A function that a library has registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    /// Its name, which callers may write in any case.
    pub name: String,
    /// The name of its library.
    pub library: String,
    /// A digest of the library's code.
    pub digest: String,
    /// The text that the library has given for it.
    pub description: Option<Vec<u8>>,
    /// Its flags, such as `no-writes`.
    pub flags: Vec<String>,
}

/// Runs the code of a library, and returns its functions. There is at least one.
pub type Compile<'a> = &'a mut dyn FnMut(&[u8]) -> Result<Vec<Function>>;

fn row_key(kind: u8, name: &[u8]) -> Vec<u8> {
    [key::FUNCTIONS_PREFIX, &[kind], name].concat()
}

fn decode(value: &[u8]) -> Result<Function> {
    Ok(postcard::from_bytes(value).map_err(|error| malformed("function", error.to_string()))?)
}

/// Returns whether a `FUNCTION` command changes the libraries.
pub fn is_change(args: Args<'_>) -> bool {
    ["load", "delete", "flush", "restore"].iter().any(|name| args.is(1, name))
}

/// Returns whether a `FUNCTION` command is for the executor. The others must work while it is busy.
pub fn needs_executor(args: Args<'_>) -> bool {
    is_change(args) || args.is(1, "list") || args.is(1, "dump")
}

/// Returns the function with this name.
///
/// # Errors
///
/// If the rows cannot be read.
pub fn find(rows: &dyn Read, name: &[u8]) -> Result<Option<Function>> {
    let key = row_key(FUNCTION_ROW, &name.to_ascii_lowercase());
    if key.len() > strandline_engine::KEY_LEN_MAX {
        return Ok(None);
    }
    rows.get(ELEMENTS, &key)?.map(|value| decode(&value)).transpose()
}

/// Returns the bytes that count towards [`LEN_MAX`].
///
/// # Errors
///
/// If the rows cannot be read.
pub fn stored_len(rows: &dyn Read) -> strandline_engine::Result<usize> {
    let rows = rows.range(ELEMENTS, Range::prefix(key::FUNCTIONS_PREFIX));
    rows.map(|row| row.map(|(key, value)| key.len() + value.len())).sum()
}

/// Returns the code of a library that a function names.
///
/// # Errors
///
/// If the row is missing or cannot be read.
pub fn code(rows: &dyn Read, library: &str) -> Result<Vec<u8>> {
    let value = rows.get(ELEMENTS, &row_key(LIBRARY_ROW, library.as_bytes()))?;
    Ok(value.ok_or_else(|| malformed("function", "its library is missing"))?.to_vec())
}

/// Returns the functions of each library.
///
/// # Errors
///
/// If the rows cannot be read.
pub fn libraries(rows: &dyn Read) -> Result<BTreeMap<String, Vec<Function>>> {
    let mut libraries = BTreeMap::<_, Vec<_>>::new();
    for row in rows.range(ELEMENTS, Range::prefix(&row_key(FUNCTION_ROW, &[]))) {
        let function = decode(&row?.1)?;
        libraries.entry(function.library.clone()).or_default().push(function);
    }
    Ok(libraries)
}

/// Returns the version of the libraries, which is 0 if they have not changed since the first spread.
///
/// # Errors
///
/// If the row cannot be read.
pub fn version(rows: &dyn Read) -> strandline_engine::Result<u64> {
    Ok(decode_version(rows.get(ELEMENTS, &row_key(VERSION_ROW, &[]))?.as_deref()))
}

fn decode_version(value: Option<&[u8]>) -> u64 {
    value.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Returns the request that offers the libraries of a home to another group.
///
/// # Errors
///
/// If the rows cannot be read.
pub fn offer(home: &dyn Read, time_ms: u64) -> strandline_engine::Result<Vec<u8>> {
    let mut rows = Rows::default();
    for (key, value) in Catalog::read(home)?.rows() {
        rows.push(ELEMENTS, key, Some(value));
    }
    Ok(SlotChange::Libraries.encode_with(&rows.bytes, time_ms))
}

/// Returns the request that gives the libraries of a home a version above `version`.
pub fn raise(version: u64, time_ms: u64) -> Vec<u8> {
    let mut rows = Rows::default();
    rows.push(ELEMENTS, &row_key(VERSION_ROW, &[]), Some(&version.to_le_bytes()));
    SlotChange::Libraries.encode_with(&rows.bytes, time_ms)
}

/// Executes a subcommand for which [`needs_executor`] is true. An error leaves the libraries as they
/// were.
pub(crate) fn execute(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    compile: Compile<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    if !is_change(args) {
        return inspect(Some(&apply.changes), apply.budget(), args, reply);
    }
    // The mover reads the libraries after the seal, and the target must not miss a change.
    apply.admit_all()?;
    apply.check_none_sealed()?;

    let mut catalog = Catalog::read(&apply.changes)?;
    let version = catalog.version();
    let mut loaded = None;
    match (&args.at(1).to_ascii_lowercase()[..], args.len()) {
        (b"load", 3..) => loaded = Some(catalog.load(apply.budget(), args, compile)?),
        (b"restore", 3 | 4) => catalog.restore(apply.budget(), args, compile)?,
        (b"delete", 3) if catalog.remove(apply.budget(), args.at(2))? => {}
        (b"delete", 3) => return refuse(LIBRARY_NOT_FOUND),
        (b"flush", 3) if !args.is(2, "sync") && !args.is(2, "async") => {
            return refuse("ERR FUNCTION FLUSH only supports SYNC|ASYNC option");
        }
        (b"flush", 2 | 3) => catalog = Catalog::default(),
        (b"flush" | b"restore", 4..) => {
            let name = String::from_utf8_lossy(args.at(1));
            return refuse(format!(
                "ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION \
                 HELP."
            ));
        }
        _ => return refuse(subcommand_arity(args)),
    }
    if args.is(1, "load") || args.is(1, "restore") {
        apply.grow()?;
    }
    if version > 0 || apply.ownership().is_some_and(|ownership| ownership.is_home()) {
        catalog.set_version_after(version, apply.time_ms);
    }
    catalog.write(apply)?;

    match loaded {
        Some(name) => reply.bulk(name.as_bytes()),
        None => reply.ok(),
    }
    Ok(())
}

/// `FUNCTION LIST` and `FUNCTION DUMP`. Without `rows` there are no libraries.
///
/// # Errors
///
/// The reply for the client.
pub fn inspect(
    rows: Option<&dyn Read>,
    budget: &Budget,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let libraries = rows.map(libraries).transpose()?.unwrap_or_default();
    for _ in libraries.values().flatten() {
        budget.count_row(0)?;
    }

    let code_of = |name: &str| rows.map_or(Ok(Vec::new()), |rows| code(rows, name));
    if args.is(1, "list") {
        return list(libraries, code_of, budget, args, reply);
    }
    refuse_if(!args.is(1, "dump"), unknown_subcommand(args))?;
    refuse_if(args.len() != 2, subcommand_arity(args))?;

    let codes: Vec<_> = libraries.keys().map(|name| code_of(name)).collect::<Result<_>>()?;
    reply.bulk(&payload(&codes));
    Ok(())
}

/// Returns the payload that `FUNCTION RESTORE` needs to load libraries with these codes.
pub fn payload(codes: &[Vec<u8>]) -> Vec<u8> {
    let mut payload = Vec::new();
    for code in codes {
        payload.push(FUNCTION);
        push_string(&mut payload, code);
    }
    rdb::seal(payload, PAYLOAD_VERSION)
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
fn list(
    all: BTreeMap<String, Vec<Function>>,
    code_of: impl Fn(&str) -> Result<Vec<u8>>,
    budget: &Budget,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let mut has_code = false;
    let mut pattern = None;
    let mut rest = args.rest(2);
    while !rest.is_empty() {
        if !has_code && rest.take("withcode") {
            has_code = true;
        } else if pattern.is_none() && rest.is(0, "libraryname") {
            pattern = rest.take_value("libraryname");
            refuse_if(pattern.is_none(), "ERR library name argument was not given")?;
        } else {
            return refuse(format!("ERR Unknown argument {}", shown(rest.at(0))));
        }
    }
    let mut libraries = BTreeMap::new();
    for (name, functions) in all {
        if budget.matches(pattern.unwrap_or(b"*"), name.as_bytes(), true)? {
            libraries.insert(name, functions);
        }
    }
    let codes = libraries.keys().map(|name| has_code.then(|| code_of(name)).transpose());
    let codes: Vec<_> = codes.collect::<Result<_>>()?;

    reply.array(libraries.len());
    for ((name, functions), code) in libraries.iter().zip(codes) {
        reply.map(3 + usize::from(has_code));
        reply.field("library_name").bulk(name.as_bytes());
        reply.field("engine").bulk(b"LUA");
        reply.field("functions").array(functions.len());
        for Function { name, description, flags, .. } in functions {
            reply.map(3);
            reply.field("name").bulk(name.as_bytes());
            reply.field("description").bulk_or_null(description.as_deref());
            reply.field("flags").set(flags.len());
            for flag in flags {
                reply.simple(flag);
            }
        }
        if let Some(code) = code {
            reply.field("library_code").bulk(&code);
        }
    }
    Ok(())
}

fn shown(word: &[u8]) -> impl std::fmt::Display {
    word[..word.len().min(128)].escape_ascii()
}

/// A copy of all rows of the libraries. A command changes the copy, and writes it only if all of
/// its checks have passed.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Catalog {
    pub(crate) fn read(view: &dyn Read) -> strandline_engine::Result<Self> {
        let rows = view.range(ELEMENTS, Range::prefix(key::FUNCTIONS_PREFIX));
        let rows = rows.map(|row| row.map(|(key, value)| (key, value.to_vec())));
        Ok(Self { rows: rows.collect::<strandline_engine::Result<_>>()? })
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.rows.iter().map(|(key, value)| (&key[..], &value[..]))
    }

    pub(crate) fn insert_row(&mut self, key: &[u8], value: &[u8]) {
        self.rows.insert(key.to_vec(), value.to_vec());
    }

    /// See [`version`].
    pub(crate) fn version(&self) -> u64 {
        decode_version(self.rows.get(&row_key(VERSION_ROW, &[])).map(Vec::as_slice))
    }

    /// Sets a version above `last`. The time keeps a home that was restored to an earlier state
    /// from using a version twice.
    pub(crate) fn set_version_after(&mut self, last: u64, time_ms: u64) {
        let version = time_ms.max(last + 1);
        self.rows.insert(row_key(VERSION_ROW, &[]), version.to_le_bytes().to_vec());
    }

    /// Makes the group's rows equal to these.
    pub(crate) fn write(&self, apply: &mut Apply<'_>) -> Result {
        let len = self.rows().map(|(key, value)| key.len() + value.len()).sum();
        check_size(len, LEN_MAX, "bytes in all function libraries")?;
        let mut before = Self::read(&apply.changes)?.rows;
        for (key, value) in &self.rows {
            if before.remove(key).as_ref() != Some(value) {
                apply.put_row(ELEMENTS, key, [value, &[]])?;
            }
        }
        for key in before.keys() {
            apply.delete_row(ELEMENTS, key)?;
        }
        Ok(())
    }

    /// Removes a library, and returns whether it existed.
    fn remove(&mut self, budget: &Budget, name: &[u8]) -> Result<bool> {
        if self.rows.remove(&row_key(LIBRARY_ROW, name)).is_none() {
            return Ok(false);
        }
        let prefix = row_key(FUNCTION_ROW, &[]);
        let mut removed = BTreeSet::new();
        for (key, value) in self.rows.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            budget.count_row(value.len())?;
            if decode(value)?.library.as_bytes() == name {
                removed.insert(key.clone());
            }
        }
        self.rows.retain(|key, _| !removed.contains(key));
        Ok(true)
    }

    /// Adds a library whose name is free.
    fn add(&mut self, code: &[u8], functions: &[Function]) -> Result {
        let library = &functions[0].library;
        if self.rows.insert(row_key(LIBRARY_ROW, library.as_bytes()), code.to_vec()).is_some() {
            return refuse(format!("ERR Library {library} already exists"));
        }
        for function in functions {
            let key = row_key(FUNCTION_ROW, function.name.to_ascii_lowercase().as_bytes());
            let value = postcard::to_vec(function).expect("a function can always be encoded");
            if self.rows.insert(key, value).is_some() {
                return refuse(format!("ERR Function {} already exists", function.name));
            }
        }
        Ok(())
    }

    /// `FUNCTION LOAD [REPLACE] code`. Returns the name of the library.
    fn load(&mut self, budget: &Budget, args: Args<'_>, compile: Compile<'_>) -> Result<String> {
        let last = args.len() - 1;
        if let Some(at) = (2..last).find(|at| !args.is(*at, "replace")) {
            return refuse(format!("ERR Unknown option given: {}", shown(args.at(at))));
        }
        let functions = compile(args.at(last))?;
        let name = functions[0].library.clone();
        if self.remove(budget, name.as_bytes())? && last == 2 {
            return refuse(format!("ERR Library '{name}' already exists"));
        }
        self.add(args.at(last), &functions).map(|()| name)
    }

    /// `FUNCTION RESTORE payload [FLUSH | APPEND | REPLACE]`
    fn restore(&mut self, budget: &Budget, args: Args<'_>, compile: Compile<'_>) -> Result {
        refuse_if(
            args.len() == 4 && !["flush", "append", "replace"].iter().any(|name| args.is(3, name)),
            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
        )?;
        let mut input = Input::for_entry(rdb::unseal(args.at(2)).ok_or(rdb::DAMAGED)?);
        let mut libraries = Vec::new();
        let mut len = 0;
        while !input.is_empty() {
            refuse_if(input.byte()? != FUNCTION, "ERR given type is not a function")?;
            let code = input.string()?;
            let functions = compile(&code)?;

            // A short library can register many functions with long descriptions.
            let size = |Function { name, library, description, .. }: &Function| {
                ELEMENT_OVERHEAD
                    + name.len()
                    + library.len()
                    + description.as_ref().map_or(0, Vec::len)
            };
            len += code.len() + functions.iter().map(size).sum::<usize>();
            check_size(len, LEN_MAX, "bytes in all function libraries")?;
            libraries.push((functions, code));
        }

        // All go first, because a function may have moved from one library to another.
        if args.is(3, "flush") {
            self.rows.clear();
        } else if args.is(3, "replace") {
            for (functions, _) in &libraries {
                self.remove(budget, functions[0].library.as_bytes())?;
            }
        }
        for (functions, code) in &libraries {
            self.add(code, functions)?;
        }
        Ok(())
    }
}
