//! The `bit` library: operations on 32-bit integers, compatible with LuaBitOp.

use crate::error::Result;
use crate::lua::{Lua, Native};

/// 2^52 + 2^51. Adding it to a number below 2^51 leaves that number, rounded to even, in the low
/// bits of the sum.
const SHIFT: f64 = 6_755_399_441_055_744.0;

pub(crate) const FUNCTIONS: &[(&str, Native)] = &[
    ("tobit", |lua| unary(lua, |a| a)),
    ("bnot", |lua| unary(lua, |a| !a)),
    ("bswap", |lua| unary(lua, i32::swap_bytes)),
    ("band", |lua| fold(lua, |a, b| a & b)),
    ("bor", |lua| fold(lua, |a, b| a | b)),
    ("bxor", |lua| fold(lua, |a, b| a ^ b)),
    ("lshift", |lua| shift(lua, |a, n| a << n)),
    ("rshift", |lua| shift(lua, |a, n| (a as u32 >> n) as i32)),
    ("arshift", |lua| shift(lua, |a, n| a >> n)),
    ("rol", |lua| shift(lua, i32::rotate_left)),
    ("ror", |lua| shift(lua, i32::rotate_right)),
    ("tohex", to_hex),
];

/// Converts argument `at` to an integer modulo 2^32. Numbers above 2^51 give the same results as in
/// LuaBitOp.
fn bits(lua: &Lua, at: usize) -> Result<i32> {
    Ok((lua.number(at)? + SHIFT).to_bits() as i32)
}

fn unary(lua: &Lua, f: fn(i32) -> i32) -> Result<()> {
    lua.push_number(f(bits(lua, 0)?).into())
}

fn fold(lua: &Lua, f: fn(i32, i32) -> i32) -> Result<()> {
    let mut result = bits(lua, 0)?;
    for at in 1..lua.count() {
        result = f(result, bits(lua, at)?);
    }
    lua.push_number(result.into())
}

fn shift(lua: &Lua, f: fn(i32, u32) -> i32) -> Result<()> {
    lua.push_number(f(bits(lua, 0)?, bits(lua, 1)? as u32 & 31).into())
}

fn to_hex(lua: &Lua) -> Result<()> {
    let value = bits(lua, 0)? as u32;
    let digits = if lua.count() > 1 { bits(lua, 1)? } else { 8 };
    let count = digits.unsigned_abs().min(8) as usize;
    let text = if digits < 0 {
        format!("{value:08X}")
    } else {
        format!("{value:08x}")
    };
    lua.push_string(&text.as_bytes()[8 - count..])
}
