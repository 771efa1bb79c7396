//! The `bit` library: operations on signed 32-bit integers, as in LuaBitOp.

use mlua::{Lua, Result, Table, Variadic};

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

const UNARY: [(&str, Unary); 3] = [("tobit", |x| x), ("bnot", |x| !x), ("bswap", i32::swap_bytes)];

/// These take any number of operands.
const FOLDS: [(&str, Binary); 3] =
    [("band", |x, y| x & y), ("bor", |x, y| x | y), ("bxor", |x, y| x ^ y)];

/// These use only the low five bits of their second operand.
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |x, by| x.wrapping_shl(by as u32)),
    ("rshift", |x, by| (x as u32).wrapping_shr(by as u32) as i32),
    ("arshift", |x, by| x.wrapping_shr(by as u32)),
    ("rol", |x, by| x.rotate_left(by as u32)),
    ("ror", |x, by| x.rotate_right(by as u32)),
];

pub(super) fn load(lua: &Lua) -> Result<Table> {
    let bit = lua.create_table()?;
    for (name, operation) in UNARY {
        bit.set(name, lua.create_function(move |_, x: f64| Ok(operation(to_bits(x))))?)?;
    }
    for (name, operation) in FOLDS {
        let fold = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.into_iter().map(to_bits).fold(to_bits(first), operation))
        };
        bit.set(name, lua.create_function(fold)?)?;
    }
    for (name, operation) in SHIFTS {
        let shift = move |_: &Lua, (x, by): (f64, f64)| Ok(operation(to_bits(x), to_bits(by)));
        bit.set(name, lua.create_function(shift)?)?;
    }
    bit.set("tohex", lua.create_function(to_hex)?)?;
    Ok(bit)
}

/// Rounds a number and reduces it modulo 2^32.
fn to_bits(number: f64) -> i32 {
    number.round_ties_even() as i64 as i32
}

/// Returns the last `digits` hexadecimal digits, in upper case if `digits` is negative.
fn to_hex(_: &Lua, (number, digits): (f64, Option<f64>)) -> Result<String> {
    let number = to_bits(number);
    let digits = digits.map_or(8, to_bits);
    let text = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
}
