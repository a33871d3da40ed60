//! Tests of the boundary between Lua and Rust: limits, errors that cross it, and random calls
//! compared with unmodified Lua.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use proptest::prelude::*;

use super::*;
use crate::context::Context;
use crate::lua::{Native, State};
use crate::values::write_number;
use crate::{error, json, msgpack, strings, tables};

#[test]
fn a_command_takes_as_many_arguments_as_in_redis() {
    let call = |n| {
        format!("local t = {{}} for i = 1, {n} do t[i] = i end return #redis.call('x', unpack(t))")
    };
    let vm = Vm::start(Arc::default()).unwrap();
    assert_eq!(eval(&vm, &call(7999)), ":8000|");
    assert!(eval(&vm, &call(8000)).contains("too many results to unpack"));
}

#[test]
fn errors_and_yields_pass_through_native_functions() {
    check(&[
        (
            "return select(2, pcall(string.gsub, 'a', 'a', function() error({7}) end))",
            "*1|:7|",
        ),
        (
            "return (pcall(string.gsub, 'a', 'a', setmetatable({}, {__index = error})))",
            "$-1|",
        ),
        (
            "return (pcall(coroutine.wrap(function() ('a'):gsub('a', coroutine.yield) end)))",
            "$-1|",
        ),
        (
            "local function f() ('a'):gsub('a', f) end return select(2, pcall(f))",
            "$16|C stack overflow|",
        ),
        (
            "return select(2, pcall(cmsgpack.unpack, '\\129\\192\\1'))",
            "$18|table index is nil|",
        ),
        (
            "return coroutine.wrap(function() return redis.call('x') end)()",
            "*1|$1|x|",
        ),
        (
            "return #cjson.encode(cjson.decode(('['):rep(1000) .. 1 .. (']'):rep(1000)))",
            ":2001|",
        ),
    ]);
}

#[test]
fn functions_run_after_another_library_timed_out() {
    let vm = Vm::start(Arc::default()).unwrap();
    let code = b"redis.register_function('f', function() return type(1) end)";
    let functions = vm.register_library(code, Duration::from_secs(10)).unwrap();
    assert!(
        vm.register_library(b"while true do end", Duration::ZERO)
            .is_err()
    );
    assert_eq!(call(&vm, &functions[0]), "$6|number|");
}

/// Runs `code` with a table of `natives`, `cjson` and `cmsgpack` as its arguments.
fn run(state: &mut State, natives: &[(&str, Native)], code: &str) -> Result<(), String> {
    state.enter(None, |lua| {
        let run = || {
            lua.push_chunk(code.as_bytes(), c"test")?;
            lua.push_library(natives)?;
            json::push_library(lua)?;
            msgpack::push_library(lua)?;
            lua.call(3)
        };
        run().map_err(|e| error::message(lua, &e))
    })
}

#[test]
fn a_script_cannot_catch_a_panic() {
    let mut state = State::new(Context::new(Arc::default()));
    let natives: [(&str, Native); 1] = [("f", |_| panic!("in a command"))];
    let caught = AssertUnwindSafe(|| run(&mut state, &natives, "pcall((...).f)"));
    assert_eq!(
        catch_unwind(caught).unwrap_err().downcast_ref(),
        Some(&"in a command")
    );
    assert_eq!(run(&mut state, &[], ""), Ok(()));
}

/// Raises the memory limit in small steps, so that each allocation fails in turn. If Lua's
/// `longjmp` skipped the Rust function `fill`, `UNFINISHED` would stay above 0.
#[test]
fn running_out_of_memory_anywhere_skips_no_rust_frame() {
    thread_local!(static UNFINISHED: Cell<u32> = const { Cell::new(0) });
    let fill: Native = |lua| {
        UNFINISHED.set(UNFINISHED.get() + 1);
        let filled = lua.push_table(0, 0).and_then(|()| {
            (1..40).try_for_each(|i| {
                lua.set_field(&"k".repeat(i), || lua.push_number(1.0))?;
                lua.push_table(i, 1)?;
                lua.set_index(i)
            })
        });
        UNFINISHED.set(UNFINISHED.get() - 1);
        filled
    };

    let natives = [strings::FUNCTIONS, &[("fill", fill)]].concat();
    let code = "local native, json, msgpack = ...
        local text = json.encode(msgpack.unpack(msgpack.pack(native.fill())))
        json.decode((native.gsub(text, 'k+', native.upper)))
        for word in native.gmatch(text, '%d+') do end";

    let mut allowance = 0;
    loop {
        let mut state = State::new(Context::new(Arc::default()));
        let limit = state.used_memory() + allowance;
        state.set_memory_limit(limit);
        let result = run(&mut state, &natives, code);
        assert_eq!(UNFINISHED.get(), 0, "with {allowance} bytes");
        assert!(state.used_memory() <= limit, "with {allowance} bytes");
        match result {
            Ok(()) => break,
            Err(text) => assert_eq!(text, "not enough memory"),
        }
        allowance += 16;
    }
    assert!(allowance > 10_000);
}

#[test]
fn the_stacks_of_coroutines_count_toward_the_memory_limit() {
    const LIMIT: usize = 4 << 20;
    let mut state = State::new(Context::new(Arc::default()));
    state.set_memory_limit(LIMIT);
    let code = "local unpack, all = (...).unpack, {}
        collectgarbage('stop')
        for i = 1, 1000 do all[i] = coroutine.create(function() unpack(all, 1, 7000) end) end
        for i = 1, 1000 do coroutine.resume(all[i]) end";
    assert_eq!(run(&mut state, tables::FUNCTIONS, code), Ok(()));
    assert!(state.used_memory() < LIMIT + 256 * 1024);
}

/// Lua helpers that format a call's results and the table `t`. Error texts are omitted, because
/// they name different functions in the two implementations.
const SHOW: &str = "local t = {3, 1, 'b', 2.5}
    local function show(ok, ...)
        local text = tostring(ok)
        for i = 1, ok and select('#', ...) or 0 do text = text .. ',' .. tostring((select(i, ...))) end
        for i = -3, 7 do text = text .. ';' .. tostring(t[i]) end
        return text
    end
    local function all(...)
        local text = ''
        for a, b in string.gmatch(...) do text = text .. a .. '/' .. tostring(b) end
        return text
    end";
const TEXT: &str = "'[ab1 ()]{0,8}'";
const PATTERN: &str =
    r"'\^?(([ab1.]|%[adsW1]|\[\^?a-b\]|%b\(\)|%f\[a\]|\((a|\.-|%d\*|)\))[-+*?]?|[()%\[]){0,3}\$?'";
const NUMBER: &str = "(nil|-?[0-3]|5|'2'|1\\.5)";

fn calls() -> impl Strategy<Value = String> {
    let replacement = r"('(x|%[012%]){0,2}'|7|string\.upper|tonumber|\{a = 1, b = false, 'p'\})";
    let shapes = [
        format!(r"string\.(find|match), {TEXT}, {PATTERN}, {NUMBER}(, true)?"),
        format!(r"string\.gsub, {TEXT}, {PATTERN}, {replacement}(, {NUMBER})?"),
        format!("all, {TEXT}, {PATTERN}"),
        format!(r"string\.(rep|upper|reverse), ({TEXT}|{NUMBER}), {NUMBER}"),
        format!(r"(unpack|table\.(insert|remove|concat)), t(, {NUMBER}){{0,3}}"),
    ];
    proptest::string::string_regex(&shapes.join("|")).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn replaced_functions_agree_with_unmodified_lua(calls in prop::collection::vec(calls(), 50)) {
        let vm = Vm::start(Arc::default()).unwrap();
        let stock = mlua::Lua::new();
        for call in calls {
            let code = format!("{SHOW} return show(pcall({call}))");
            let wanted: String = stock.load(&code).eval().unwrap();
            prop_assert_eq!(eval(&vm, &code), format!("${}|{wanted}|", wanted.len()), "{}", call);
        }
    }

    #[test]
    fn numbers_are_written_as_in_c(any: f64, digits: i32, exponent in -16..16) {
        let stock = mlua::Lua::new();
        let format: mlua::Function = stock.load("string.format").eval().unwrap();
        for n in [any, f64::from(digits) * 10_f64.powi(exponent), 10_f64.powi(exponent)] {
            for precision in 1..=14 {
                let mut text = Vec::new();
                write_number(n, precision, &mut text);
                let wanted: String = format.call((format!("%.{precision}g"), n)).unwrap();
                prop_assert_eq!(String::from_utf8_lossy(&text), wanted);
            }
        }
    }
}
