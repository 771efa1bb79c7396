//! The `cjson` library, with the behaviour of lua-cjson.
//!
//! No JSON crate fits. Scripts store and compare the encoder's output, which copies any bytes into
//! a string, escapes `/` and prints 14 digits. The decoder accepts all of that, and also control
//! characters in strings and such numbers as `NaN`, `Infinity` and `0x1F`.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, Function, Lua, LuaString, Result, Table, Value};

use super::{check_len, measure, number};
use crate::run::Run;

/// The deepest nesting, whatever the settings are. A level needs 3 KiB of stack in a debug build.
const DEPTH_MAX: usize = 256;

/// A table whose metatable has this field is encoded as an array, even if it is empty.
const ARRAY_MARK: &str = "__is_cjson_array";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    encode_max_depth: usize,
    decode_max_depth: usize,
    /// The number of significant digits.
    precision: usize,
    encodes_invalid_numbers: bool,
    decodes_invalid_numbers: bool,
    /// Whether decoded arrays get a metatable with [`ARRAY_MARK`].
    marks_arrays: bool,
    /// Whether an array that is too sparse becomes an object instead of an error.
    converts_sparse: bool,
    /// An array is too sparse if it has more than `sparse_safe` positions, and more than
    /// `sparse_ratio` for each element. A ratio of 0 allows all arrays.
    sparse_ratio: usize,
    sparse_safe: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            encode_max_depth: DEPTH_MAX,
            decode_max_depth: DEPTH_MAX,
            precision: 14,
            encodes_invalid_numbers: false,
            decodes_invalid_numbers: true,
            marks_arrays: false,
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
        }
    }
}

/// The settings that a script has chosen. Unlike in Redis, they end with its run.
pub(crate) type JsonSettings = Cell<Settings>;

pub(super) fn load(lua: &Lua, run: &Rc<Run>, settings: &Rc<JsonSettings>) -> Result<Table> {
    let format: Function = lua.globals().get::<Table>("string")?.get("format")?;
    let shared = settings.clone();
    let state = run.clone();
    let encode = lua.create_function(move |lua, value: Value| {
        let mut encoder =
            Encoder { lua, run: &state, format: &format, settings: shared.get(), out: Vec::new() };
        encoder.value(&value, 0)?;
        lua.create_string(encoder.out)
    })?;

    let shared = settings.clone();
    let run = run.clone();
    let decode = lua.create_function(move |lua, text: LuaString| {
        let text = text.as_bytes();
        let mut decoder = Decoder { lua, run: &run, settings: shared.get(), text: &text, at: 0 };
        let value = decoder.value(0)?;
        if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
    })?;

    let cjson = lua.create_table_from([("encode", encode), ("decode", decode)])?;
    cjson.set("null", Value::NULL)?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    add_settings(lua, &cjson, settings)?;
    Ok(cjson)
}

/// Adds the functions that change a setting if they have an argument, and return it.
fn add_settings(lua: &Lua, cjson: &Table, settings: &Rc<JsonSettings>) -> Result<()> {
    type Field<T> = fn(&mut Settings) -> &mut T;

    let numbers: [(_, Field<usize>, _); 3] = [
        ("encode_max_depth", |settings| &mut settings.encode_max_depth, usize::MAX),
        ("decode_max_depth", |settings| &mut settings.decode_max_depth, usize::MAX),
        ("encode_number_precision", |settings| &mut settings.precision, 14),
    ];
    for (name, field, max) in numbers {
        let shared = settings.clone();
        let change = move |_: &Lua, new: Option<usize>| {
            if new.is_some_and(|new| !(1..=max).contains(&new)) {
                return Err(Error::runtime(format!("bad argument #1 to '{name}' (out of range)")));
            }
            Ok(update(&shared, field, new))
        };
        cjson.set(name, lua.create_function(change)?)?;
    }

    let flags: [(_, Field<bool>); 3] = [
        ("encode_invalid_numbers", |settings| &mut settings.encodes_invalid_numbers),
        ("decode_invalid_numbers", |settings| &mut settings.decodes_invalid_numbers),
        ("decode_array_with_array_mt", |settings| &mut settings.marks_arrays),
    ];
    for (name, field) in flags {
        let shared = settings.clone();
        let change = move |_: &Lua, new: Value| Ok(update(&shared, field, flag(&new)?));
        cjson.set(name, lua.create_function(change)?)?;
    }

    let shared = settings.clone();
    let sparse = move |_: &Lua, (converts, ratio, safe): (Value, Option<usize>, Option<usize>)| {
        Ok((
            update(&shared, |settings| &mut settings.converts_sparse, flag(&converts)?),
            update(&shared, |settings| &mut settings.sparse_ratio, ratio),
            update(&shared, |settings| &mut settings.sparse_safe, safe),
        ))
    };
    cjson.set("encode_sparse_array", lua.create_function(sparse)?)?;

    // This only tunes the memory use of lua-cjson.
    let keep_buffer = |_: &Lua, new: Value| Ok(flag(&new)?.unwrap_or(true));
    cjson.set("encode_keep_buffer", lua.create_function(keep_buffer)?)
}

fn update<T: Copy>(shared: &JsonSettings, field: fn(&mut Settings) -> &mut T, new: Option<T>) -> T {
    let mut settings = shared.get();
    let value = new.unwrap_or(*field(&mut settings));
    *field(&mut settings) = value;
    shared.set(settings);
    value
}

fn flag(value: &Value) -> Result<Option<bool>> {
    match value {
        Value::Nil => Ok(None),
        Value::Boolean(flag) => Ok(Some(*flag)),
        Value::String(text) if *text == "on" || *text == "off" => Ok(Some(*text == "on")),
        _ => Err(Error::runtime("bad argument #1 (expected a boolean, 'on' or 'off')")),
    }
}

struct Encoder<'a> {
    lua: &'a Lua,
    run: &'a Run,
    /// `string.format`
    format: &'a Function,
    settings: Settings,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => self.scalar(value)?,
        }
        check_len(self.lua, self.run, self.out.len())
    }

    fn scalar(&mut self, value: &Value) -> Result<()> {
        match (value, number(value)) {
            (Value::Nil | Value::LightUserData(_), _) => self.out.extend(b"null"),
            (Value::Boolean(flag), _) => self.out.extend(flag.to_string().bytes()),
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) if !number.is_finite() && !self.settings.encodes_invalid_numbers => {
                return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
            }
            (_, Some(number)) if number.is_nan() => self.out.extend(b"nan"),
            (_, Some(number)) => {
                let text: LuaString = match self.settings.precision {
                    14 => self.lua.convert(value)?,
                    digits => self.format.call((format!("%.{digits}g"), number))?,
                };
                self.out.extend_from_slice(&text.as_bytes());
            }
            _ => {
                let name = value.type_name();
                return Err(Error::runtime(format!("Cannot serialise {name}: type not supported")));
            }
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let Some(len) = self.array_len(table, depth)? else { return self.object(table, depth) };
        self.out.push(b'[');
        for position in 1..=len {
            self.out.extend((position > 1).then_some(b','));
            self.value(&table.raw_get(position)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    /// Returns the length of a table that is encoded as an array. An empty table is an object.
    fn array_len(&self, table: &Table, depth: usize) -> Result<Option<usize>> {
        let Settings { encode_max_depth, sparse_ratio, sparse_safe, .. } = self.settings;
        if depth > encode_max_depth.min(DEPTH_MAX) {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }

        if let Some(metatable) = table.metatable()
            && metatable.raw_get::<bool>(ARRAY_MARK)?
        {
            return Ok(Some(table.raw_len()));
        }

        let (count, Some(len @ 1..)) = measure(table, self.run)? else { return Ok(None) };
        let is_sparse =
            sparse_ratio > 0 && len > sparse_safe && len > count.saturating_mul(sparse_ratio);
        if !is_sparse {
            Ok(Some(len))
        } else if self.settings.converts_sparse {
            Ok(None)
        } else {
            Err(Error::runtime("Cannot serialise table: excessively sparse array"))
        }
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b'{');
        let start = self.out.len();
        for pair in table.pairs() {
            let (key, value) = pair?;
            self.key(key, self.out.len() == start)?;
            self.value(&value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn key(&mut self, key: Value, is_first: bool) -> Result<()> {
        let invalid =
            || Error::runtime("Cannot serialise table: table key must be a number or string");
        let key = self.lua.coerce_string(key)?.ok_or_else(invalid)?;
        self.out.extend((!is_first).then_some(b','));
        self.string(&key.as_bytes())?;
        self.out.push(b':');
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        /// The bytes between two checks of the limits.
        const PIECE_LEN: usize = 4096;

        self.out.push(b'"');
        for piece in text.chunks(PIECE_LEN) {
            escape(piece, &mut self.out);
            check_len(self.lua, self.run, self.out.len())?;
        }
        self.out.push(b'"');
        Ok(())
    }
}

fn escape(text: &[u8], out: &mut Vec<u8>) {
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend([b'\\', byte]),
            b'\n' | b'\r' | b'\t' => out.extend(byte.escape_ascii()),
            0x08 => out.extend(b"\\b"),
            0x0c => out.extend(b"\\f"),
            ..0x20 | 0x7f => out.extend(format!("\\u{byte:04x}").bytes()),
            _ => out.push(byte),
        }
    }
}

/// Builds Lua values while parsing, so that they count against the interpreter's memory limit.
struct Decoder<'a> {
    lua: &'a Lua,
    run: &'a Run,
    settings: Settings,
    text: &'a [u8],
    at: usize,
}

impl Decoder<'_> {
    /// Skips white space and returns the next byte. A zero byte ends the text.
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.text.get(self.at).copied().filter(|byte| *byte != 0)
    }

    /// Moves past the next byte if it is `wanted`, and returns whether it was.
    fn accept(&mut self, wanted: u8) -> bool {
        let is_next = self.peek() == Some(wanted);
        self.at += usize::from(is_next);
        is_next
    }

    fn expected(&mut self, wanted: &str) -> Error {
        let found = match self.peek() {
            None => "T_END",
            Some(b'{') => "T_OBJ_BEGIN",
            Some(b'}') => "T_OBJ_END",
            Some(b'[') => "T_ARR_BEGIN",
            Some(b']') => "T_ARR_END",
            Some(b':') => "T_COLON",
            Some(b',') => "T_COMMA",
            Some(b'"') => "T_STRING",
            Some(_) => "invalid token",
        };
        self.error(wanted, found)
    }

    fn error(&self, wanted: &str, found: &str) -> Error {
        Error::runtime(format!("Expected {wanted} but found {found} at character {}", self.at + 1))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        match self.peek() {
            Some(b'[' | b'{') if depth >= self.settings.decode_max_depth.min(DEPTH_MAX) => {
                let depth = depth + 1;
                let at = self.at + 1;
                let text =
                    format!("Found too many nested data structures ({depth}) at character {at}");
                Err(Error::runtime(text))
            }
            Some(open @ (b'[' | b'{')) => self.table(open == b'{', depth + 1),
            Some(b'"') => self.string(),
            _ => self.word(),
        }
    }

    fn table(&mut self, is_object: bool, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        let close = if is_object { b'}' } else { b']' };
        self.at += 1;
        if !is_object && self.settings.marks_arrays {
            table.set_metatable(Some(self.lua.create_table_from([(ARRAY_MARK, true)])?))?;
        }

        let mut position = 0;
        while !self.accept(close) {
            position += 1;
            let key = self.key(is_object, position)?;
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    /// Reads what comes before a value in an array or object, and returns the value's key.
    fn key(&mut self, is_object: bool, position: usize) -> Result<Value> {
        if position > 1 && !self.accept(b',') {
            let wanted = if is_object { "comma or object end" } else { "comma or array end" };
            return Err(self.expected(wanted));
        }
        if !is_object {
            return Ok(Value::Number(position as f64));
        }
        if self.peek() != Some(b'"') {
            return Err(self.expected("object key string"));
        }
        let key = self.string()?;
        if self.accept(b':') { Ok(key) } else { Err(self.expected("colon")) }
    }

    /// Reads a number, a boolean or null.
    fn word(&mut self) -> Result<Value> {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &rest[..rest.iter().take_while(is_part).count()];

        let value = match word {
            b"true" | b"false" => Some(Value::Boolean(word == b"true")),
            b"null" => Some(Value::NULL),
            [] | [b'.', ..] => None,
            _ => self.number(word)?.map(Value::Number),
        };
        let value = value.ok_or_else(|| self.expected("value"))?;
        self.at += word.len();
        Ok(value)
    }

    fn number(&self, word: &[u8]) -> Result<Option<f64>> {
        let is_json = match word.strip_prefix(b"-").unwrap_or(word) {
            [b'0', b'0'..=b'9' | b'x' | b'X', ..] => false,
            digits => digits.first().is_some_and(u8::is_ascii_digit),
        };
        if !is_json && !self.settings.decodes_invalid_numbers {
            return Ok(None);
        }
        match str::from_utf8(word).ok().and_then(|word| word.parse().ok()) {
            Some(number) => Ok(Some(number)),
            // Lua also reads hexadecimal numbers.
            None => self.lua.coerce_number(Value::String(self.lua.create_string(word)?)),
        }
    }

    fn string(&mut self) -> Result<Value> {
        self.at += 1;
        let mut unescaped = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let plain = &rest[..memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len())];
            self.at += plain.len();

            match self.text.get(self.at) {
                Some(b'"') => {
                    self.at += 1;
                    if !unescaped.is_empty() {
                        self.run.check_buffer(self.lua, unescaped.len() + plain.len())?;
                        unescaped.extend_from_slice(plain);
                    }
                    let bytes = if unescaped.is_empty() { plain } else { &unescaped };
                    return self.lua.create_string(bytes).map(Value::String);
                }
                Some(b'\\') => {
                    let escape = unescape(&self.text[self.at..]);
                    let (character, len) =
                        escape.ok_or_else(|| self.error("value", "invalid escape code"))?;
                    self.run.check_buffer(self.lua, unescaped.len() + plain.len())?;
                    unescaped.extend_from_slice(plain);
                    unescaped.extend(character.encode_utf8(&mut [0; 4]).bytes());
                    self.at += len;
                }
                _ => return Err(self.error("value", "unexpected end of string")),
            }
        }
    }
}

/// Returns the character that the escape sequence at the start of `text` stands for, and its
/// length.
fn unescape(text: &[u8]) -> Option<(char, usize)> {
    let character = match *text.get(1)? {
        byte @ (b'"' | b'\\' | b'/') => byte.into(),
        b'b' => '\x08',
        b'f' => '\x0c',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let units = text.as_chunks::<6>().0.iter().map_while(|escape| {
                let mut digits = escape.strip_prefix(b"\\u")?.iter().map(|byte| char::from(*byte));
                digits.try_fold(0, |unit, digit| Some(unit << 4 | digit.to_digit(16)? as u16))
            });
            let character = char::decode_utf16(units).next()?.ok()?;
            return Some((character, 6 * character.len_utf16()));
        }
    };
    Some((character, 2))
}
