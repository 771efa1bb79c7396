//! `math.random` and `math.randomseed` with the generator of Redis, which is POSIX's `lrand48`.
//!
//! A script that sets a seed gets the same numbers as in Redis. Lua's own functions use the C
//! library's generator, which differs between systems and is shared by all threads.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;

use mlua::{Error, Lua, Result, Table};

const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 0xb;
const STATE_MASK: u64 = (1 << 48) - 1;
const OUTPUT_MAX: u64 = i32::MAX as u64;

pub(super) fn load(lua: &Lua) -> Result<Table> {
    let state = Rc::new(Cell::new(RandomState::new().hash_one(()) & STATE_MASK));

    let shared = state.clone();
    let randomseed = lua.create_function(move |_, seed: f64| {
        shared.set(u64::from(seed as i64 as u32) << 16 | 0x330e);
        Ok(())
    })?;

    let random = lua.create_function(move |_, bounds: (Option<f64>, Option<f64>)| {
        state.set(state.get().wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK);
        let fraction = ((state.get() >> 17) % OUTPUT_MAX) as f64 / OUTPUT_MAX as f64;
        let (low, high, position) = match bounds {
            (None, _) => return Ok(fraction),
            (Some(high), None) => (1.0, high.trunc(), 1),
            (Some(low), Some(high)) => (low.trunc(), high.trunc(), 2),
        };
        if low > high {
            let text = format!("bad argument #{position} to 'random' (interval is empty)");
            return Err(Error::runtime(text));
        }
        Ok((fraction * (high - low + 1.0)).floor() + low)
    })?;
    lua.create_table_from([("random", random), ("randomseed", randomseed)])
}
