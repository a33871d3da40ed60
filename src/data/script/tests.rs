//! Tests of the VM without a server: sandbox, conversions and libraries.

mod native;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use pontoon_common::limits::LIBRARY_LOAD_MAX;
use pontoon_resp::{Proto, ReplyBuffer};

use super::{Ended, Host, Registered, Run, Vm};
use crate::limits::SCRIPT_MEMORY_KEPT;

/// A host that echoes each command's arguments, except for `fail`, `null` and `double`.
struct Echo;

impl Host for Echo {
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) {
        let mut out = ReplyBuffer::new(if resp3 { Proto::Resp3 } else { Proto::Resp2 });
        match args[0] {
            b"fail" => out.error("WRONGTYPE bad type"),
            b"null" => out.null(),
            b"double" => out.double(1.5),
            _ => {
                out.array(args.len());
                args.iter().for_each(|a| out.bulk(a));
            }
        }
        reply.extend_from_slice(out.as_slice());
    }

    fn may(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }
}

/// The time limit for scripts that are expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// The CPU time of this thread, which unlike the wall time does not grow on a busy machine.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap()
}

/// Runs a script with a time limit that is ample even on a busy machine.
fn eval(vm: &Vm, code: &str) -> String {
    eval_within(vm, code, Duration::from_secs(20))
}

fn eval_within(vm: &Vm, code: &str, limit: Duration) -> String {
    let script = match vm.compile_script(code.as_bytes()) {
        Ok(script) => script,
        Err(e) => return e.to_string(),
    };

    let mut out = ReplyBuffer::new(Proto::Resp2);
    let until = Instant::now() + limit;
    let run = Run {
        name: "sha",
        keys: &[b"k"],
        args: &[b"a", b"b"],
        function: false,
        until,
    };

    match vm.run(&script, &run, &mut Echo, &mut out) {
        Ended::Replied { .. } => String::from_utf8_lossy(out.as_slice()).replace("\r\n", "|"),
        Ended::Failed { text, .. } => String::from_utf8_lossy(&text).into_owned(),
        Ended::OutOfTime => "out of time".into(),
    }
}

fn check(pairs: &[(&str, &str)]) {
    let vm = Vm::start(Arc::default()).unwrap();
    for (code, reply) in pairs {
        assert_eq!(eval(&vm, code), *reply, "{code}");
    }
}

#[test]
fn values_become_replies() {
    check(&[
        ("return 3.99", ":3|"),
        ("return 'x'", "$1|x|"),
        ("return true", ":1|"),
        ("return false", "$-1|"),
        ("return {1,2,nil,4}", "*2|:1|:2|"),
        ("return {ok='fine'}", "+fine|"),
        ("return {err='MY error'}", "-MY error|"),
        ("return {KEYS[1], ARGV[2]}", "*2|$1|k|$1|b|"),
        (
            "return redis.call('x', 10, 1.5, 1e15)",
            "*4|$1|x|$2|10|$3|1.5|$16|1000000000000000|",
        ),
        ("return redis.pcall('fail')", "-WRONGTYPE bad type|"),
        ("return type(redis.call('null'))", "$7|boolean|"),
        (
            "redis.setresp(3); return type(redis.call('null'))",
            "$3|nil|",
        ),
        (
            "redis.setresp('3'); return type(redis.call('null'))",
            "$3|nil|",
        ),
        ("redis.setresp(3); return redis.call('double')", "$3|1.5|"),
        (
            "return redis.sha1hex('')",
            "$40|da39a3ee5e6b4b0d3255bfef95601890afd80709|",
        ),
    ]);
}

#[test]
fn errors_include_their_location() {
    check(&[
        (
            "return redis.call('fail')",
            "WRONGTYPE bad type script: sha, on @user_script:1.",
        ),
        (
            "\nerror('mine')",
            "ERR user_script:2: mine script: sha, on @user_script:2.",
        ),
        (
            "error({err='OWN text'})",
            "OWN text script: sha, on @user_script:1.",
        ),
        (
            "return redis.call()",
            "ERR Please specify at least one argument for this redis lib call script: sha, on @user_script:1.",
        ),
        (
            "local ok, e = pcall(redis.call, 'fail'); return e",
            "$18|WRONGTYPE bad type|",
        ),
        (
            "local ok, e = pcall(cjson.decode, '{'); return type(e)",
            "$6|string|",
        ),
        (
            "local ok, e = pcall(cjson.decode, 'x'); return e",
            "$53|Expected value but found invalid token at character 1|",
        ),
        (
            "local ok, e = pcall(cjson.decode, '2020-01-01'); return e",
            "$50|Expected the end but found T_NUMBER at character 5|",
        ),
        (
            "cjson.decode('x')",
            "ERR user_script:1: Expected value but found invalid token at character 1 script: sha, on @user_script:1.",
        ),
    ]);
}

#[test]
fn the_sandbox_is_closed() {
    let missing = |name: &str| {
        format!(
            "ERR user_script:1: Script attempted to access nonexistent global variable '{name}' script: sha, on @user_script:1."
        )
    };
    let vm = Vm::start(Arc::default()).unwrap();

    for name in [
        "print", "loadfile", "dofile", "io", "debug", "require", "package", "newproxy", "module",
    ] {
        assert_eq!(eval(&vm, &format!("return {name}")), missing(name));
    }

    for code in [
        "x = 1",
        "redis = 1",
        "_G.redis = 1",
        "redis.call = 1",
        "server.call = 1",
        "os.clock = 1",
        "string.rep = 1",
        "cjson.encode = nil",
        "rawset(redis, 'call', 1)",
        "rawset(_G, 'a', 1)",
        "setmetatable(_G, {})",
        "setmetatable(redis, {})",
        "getmetatable(_G).__index = 1",
        "getmetatable('').__index = 1",
        "table.insert(redis, 1)",
        "setfenv(0, {})",
        "setfenv('0', {})",
        "setfenv(-1, {})",
        "local f, t = pairs(redis); t.call = 1",
        "getfenv(pairs).redis = 1",
        "getfenv(string.rep).redis = 1",
        "getmetatable('').__index.rep = 1",
    ] {
        let reply = eval(&vm, code);
        assert!(
            reply.contains("Attempt to modify a readonly table"),
            "{code}: {reply}"
        );
    }

    for code in [
        "setfenv(pcall, {})",
        "setfenv(setfenv, {})",
        "local ok, e = pcall(function() setfenv(3, {}) end); error(e, 0)",
    ] {
        let code = format!("local ok, e = pcall(function() {code} end); return e");
        let reply = eval(&vm, &code);
        assert!(
            reply.contains("cannot change environment"),
            "{code}: {reply}"
        );
    }

    assert_eq!(
        eval(&vm, "setfenv(1, {a = 7}); return a"),
        eval(&vm, "return 7")
    );
    assert_eq!(
        eval(
            &vm,
            "local function f() return a end; setfenv(f, {a = 7}); return f()"
        ),
        eval(&vm, "return 7")
    );
    assert_eq!(
        eval(&vm, "return #getmetatable('').__index.rep('x', 3)"),
        ":3|"
    );

    // `load` rejects bytecode as soon as the reader function returns its first string, so this
    // endless reader is not called again.
    let endless = "return load(function() return '\\27LuaQ' end) == nil";
    assert_eq!(eval(&vm, endless), eval(&vm, "return true"));
    assert_eq!(
        eval(&vm, "return loadstring(string.dump(function() end)) == nil"),
        ":1|"
    );
    assert!(eval(&vm, "return string.rep('x', 2^30)").contains("not enough memory"));
    assert_eq!(eval(&vm, "return ('ab'):upper()"), "$2|AB|");
}

#[test]
fn libraries() {
    check(&[
        (
            "return cjson.encode({1,2,{a='b/'}})",
            "$17|[1,2,{\"a\":\"b\\/\"}]|",
        ),
        (
            "return cjson.encode({0.1, 1e20, cjson.null})",
            "$16|[0.1,1e+20,null]|",
        ),
        ("return cjson.decode('[1,\"\\\\u00e9\"]')[2]", "$2|é|"),
        ("return cjson.encode(cjson.decode('{}'))", "$2|{}|"),
        ("return cjson.decode('[2e2, -0x1F]\\0 x')", "*2|:200|:-31|"),
        (
            "return cmsgpack.unpack(cmsgpack.pack({1,2,'x'}))",
            "*3|:1|:2|$1|x|",
        ),
        (
            "return {cmsgpack.unpack(cmsgpack.pack(-300, 70000, 1.5))}",
            "*3|:-300|:70000|:1|",
        ),
        ("return bit.tohex(bit.bor(0xf0, 0x0f))", "$8|000000ff|"),
        ("return bit.lshift(1, 31)", ":-2147483648|"),
        (
            "return {struct.unpack('>HhB', struct.pack('>HhB', 258, -2, 7))}",
            "*4|:258|:-2|:7|:6|",
        ),
        (
            "return {struct.unpack('Bc0', struct.pack('Bc0', 3, 'abcd'))}",
            "*2|$3|abc|:5|",
        ),
        ("return {struct.unpack('B', 'a', nil)}", "*2|:97|:2|"),
        ("return struct.size('!4bi')", ":8|"),
    ]);
}

#[test]
fn native_calls_are_bounded() {
    let vm = Vm::start(Arc::default()).unwrap();
    for (code, reply) in [
        (
            "unpack({},-2147483648,2147483647)",
            "too many results to unpack",
        ),
        ("unpack({},1,2147483647)", "too many results to unpack"),
        ("unpack({},0/0,1)", "too many results to unpack"),
        ("unpack({},1,1e300)", "too many results to unpack"),
        ("unpack({},1,8001)", "too many results to unpack"),
        (
            "unpack(1)",
            "bad argument #1 to 'unpack' (table expected, got number)",
        ),
        (
            "unpack({},'x')",
            "bad argument #2 to 'unpack' (number expected, got string)",
        ),
        ("string.rep('x',2147483647)", "not enough memory"),
        ("string.rep('xxxxxxxx',1e9)", "not enough memory"),
        (
            "string.rep('x')",
            "bad argument #2 to 'rep' (number expected, got no value)",
        ),
        (
            "struct.pack(string.rep('c0', 100), unpack((function() local t = {} for i = 1, 100 do t[i] = string.rep('x', 1e6) end return t end)()))",
            "not enough memory",
        ),
    ] {
        let before = cpu_time();
        let got = eval_within(&vm, &format!("return {code}"), SHORT_TIMEOUT);
        // On a slow machine, the script may time out before it reaches the memory limit.
        let late = reply == "not enough memory" && got == "out of time";
        assert!(got.contains(reply) || late, "{code}: {got}");
        assert!(cpu_time() - before < Duration::from_secs(1), "{code}");
    }

    // Slow native calls are interrupted at the script's deadline.
    let shared = "local t = {1} for i = 1, 60 do t = {t, t} end return ";
    for code in [
        "return #struct.pack(string.rep('x', 5e7))",
        "return string.find(string.rep('a', 60), string.rep('a?', 60) .. string.rep('a', 60))",
        "return string.find(string.rep('a', 1e5), '.-.-.-.-b')",
        "return string.find(string.rep('a', 1e6), string.rep('a', 5e5) .. 'b', 1, true)",
        "return string.gsub(string.rep('a', 1e6), '.*b', '')",
        "local t = {} for i = 1, 1e5 do t[i] = 1 end for i = 1, 1e5 do table.insert(t, 1, 1) end",
        "local s = string.rep('x', 3e7) for i = 1, 1e9 do local _ = s .. i end",
        "table.insert({}, -2147483648, 1)",
        "local t = {} for i = 1, 1e5 do t[i] = i % 7 end while true do pcall(table.sort, t, rawequal) end",
        "local s = string.rep('x', 3e7) for i = 1, 1e9 do s:lower() end",
        "local t = {} for i = 1, 1e5 do t[i] = {} end for i = 1, 1e9 do collectgarbage() end",
        &format!("{shared}t"),
        &format!("{shared}cjson.encode(t)"),
        "local t = {1} for i = 1, 15 do t = {t,t,t,t,t,t,t,t} end return #cmsgpack.pack(t)",
    ] {
        let before = cpu_time();
        let got = eval_within(&vm, code, SHORT_TIMEOUT);
        assert!(
            got == "out of time" || got.contains("not enough memory"),
            "{code}: {got}"
        );
        let used = cpu_time() - before;
        assert!(used < Duration::from_secs(3), "{code}: {used:?}");
    }

    for (code, error) in [
        (
            "string.find(string.rep('a', 1e6), string.rep('a?', 1e6))",
            "pattern too complex",
        ),
        (
            "string.find(string.rep('a', 1e6), string.rep('(', 1e6))",
            "too many captures",
        ),
        ("cmsgpack.unpack(string.rep('\\1', 1e6))", "stack overflow"),
        (
            "struct.unpack(string.rep('b', 1e6), string.rep('b', 1e6))",
            "stack overflow",
        ),
        (
            "redis.call('x', unpack((function() local t, s = {}, string.rep('x', 1e6) for i = 1, 1000 do t[i] = s end return t end)()))",
            "not enough memory",
        ),
        (
            "loadstring(string.rep(' ', 17 * 1024 * 1024))()",
            "attempt to call a nil value",
        ),
    ] {
        let got = eval(&vm, &format!("return {code}"));
        assert!(got.contains(error), "{code}: {got}");
    }

    check(&[
        ("return {unpack({1,2,3}, 2)}", "*2|:2|:3|"),
        ("return {unpack({1,2,3}, '2', 2)}", "*1|:2|"),
        ("return select('#', unpack({}, 1, 8000 - 100))", ":7900|"),
        ("return {unpack({1,2,3}, 3, 2)}", "*0|"),
        (
            "return {('ab'):rep(3), ('ab'):rep(-1), (''):rep(1e300), ('a'):rep('2')}",
            "*4|$6|ababab|$0||$0||$2|aa|",
        ),
    ]);
}

/// Lua's stack holds 8,000 values, and compiled scripts must not count against that.
#[test]
fn scripts_and_functions_run_beside_thousands_of_others() {
    let vm = Vm::start(Arc::default()).unwrap();
    let compile = |i: u32| vm.compile_script(format!("return {i}").as_bytes());
    let scripts: Vec<_> = (0..9000).map(|i| compile(i).unwrap()).collect();
    let many =
        "local a = {} for i = 1, 7000 do a[i] = 'v' .. i end return #redis.call('x', unpack(a))";
    assert_eq!(eval(&vm, many), ":7001|");

    let code = "for i = 1, 3000 do redis.register_function('f' .. i, function() return i end) end";
    let load = || vm.register_library(code.as_bytes(), Duration::from_secs(10));
    let libraries: Vec<_> = (0..3).map(|_| load().unwrap()).collect();
    assert_eq!(call(&vm, &libraries[2][2999]), ":3000|");
    drop(scripts);
}

/// The expected results were checked against Redis 7.2.6.
#[test]
fn strings_and_tables_are_as_in_lua() {
    check(&[
        ("return {string.find('hello world', 'o w')}", "*2|:5|:7|"),
        ("return {string.find('hello', 'l+')}", "*2|:3|:4|"),
        (
            "return {string.find('hello', '(l)(l)()')}",
            "*5|:3|:4|$1|l|$1|l|:5|",
        ),
        ("return {string.find('a.b', '.', 2, true)}", "*2|:2|:2|"),
        ("return {string.find('abc', '', 10)}", "*2|:4|:3|"),
        ("return {string.find('abc', 'c', -1)}", "*2|:3|:3|"),
        (
            "return {string.match('key=value', '^(%w+)=(%w*)$')}",
            "*2|$3|key|$5|value|",
        ),
        (
            "return string.match('THE (quick) fox', '%((%a+)%)')",
            "$5|quick|",
        ),
        ("return string.match('f(a(b)c)d', '%b()')", "$7|(a(b)c)|"),
        (
            "return string.gsub('THE (quick) fox', '%f[%a]%a+', 'x')",
            "$7|x (x) x|",
        ),
        (
            "return {string.gsub('hello', 'l', {l='L'})}",
            "*2|$5|heLLo|:2|",
        ),
        (
            "return {string.gsub('hello', '', '-')}",
            "*2|$11|-h-e-l-l-o-|:6|",
        ),
        (
            "return string.gsub('hello world', '(%w+)', '<%1%%>')",
            "$17|<hello%> <world%>|",
        ),
        ("return string.gsub('abc', '%w', '%0%0', 2)", "$5|aabbc|"),
        (
            "return string.gsub('abc', '^a', function(c) return false end)",
            "$3|abc|",
        ),
        (
            "return string.gsub('x = y', '(%w) = (%w)', '%2 = %1')",
            "$5|y = x|",
        ),
        (
            "local t = {} for k, v in string.gmatch('a=1, b=2', '(%w+)=(%w+)') do t[#t+1] = k .. v end return t",
            "*2|$2|a1|$2|b2|",
        ),
        (
            "local t = {} for w in ('one two'):gmatch('%a+') do t[#t+1] = w end return t",
            "*2|$3|one|$3|two|",
        ),
        (
            "return string.match('2024-01-02', '(%d+)-(%d+)-(%d+)')",
            "$4|2024|",
        ),
        ("return string.match('aXb', '[^%l]')", "$1|X|"),
        ("return string.match('x]y', '[]]')", "$1|]|"),
        ("return string.match('a-z', '[a%-z]+')", "$3|a-z|"),
        ("return string.find('abab', '(ab)%1')", ":1|"),
        (
            "return {('aBc'):upper(), ('aBc'):lower(), ('aBc'):reverse()}",
            "*3|$3|ABC|$3|abc|$3|cBa|",
        ),
        ("return table.concat({1, 'a', 2.5}, ', ')", "$9|1, a, 2.5|"),
        ("return table.concat({1, 2, 3}, '-', 2, 3)", "$3|2-3|"),
        ("return table.concat({})", "$0||"),
        ("local t = {3, 1, 2} table.sort(t) return t", "*3|:1|:2|:3|"),
        (
            "local t = {'b', 'B', 'a'} table.sort(t) return t",
            "*3|$1|B|$1|a|$1|b|",
        ),
        (
            "local t = {3, 1, 2} table.sort(t, function(a, b) return a > b end) return t",
            "*3|:3|:2|:1|",
        ),
        (
            "local t = {1, 2, 3} table.insert(t, 1, 0) table.insert(t, 9) return {table.remove(t, 2), unpack(t)}",
            "*5|:1|:0|:2|:3|:9|",
        ),
        (
            "local t = {1} table.insert(t, -1, 5) return {t[-1], tostring(t[0]), t[1], t[2]}",
            "*2|:5|$3|nil|",
        ),
        // The table has more items than Lua's stack holds.
        (
            "local t = {} for i = 1, 1e4 do t[i] = tostring(1e4 - i) end table.sort(t) return {#t, t[1], t[2], t[1e4]}",
            "*4|:10000|$1|0|$1|1|$4|9999|",
        ),
        ("return select('#', unpack({}, 1, 7997))", ":7997|"),
        (
            "return {pcall(table.sort, {1, 'a'})}",
            "*2|$-1|$37|attempt to compare string with number|",
        ),
    ]);

    let location = " script: sha, on @user_script:1.";
    for (code, error) in [
        ("string.find('a', '[a')", "malformed pattern (missing ']')"),
        ("string.find('a', '%')", "malformed pattern (ends with '%')"),
        ("string.find('a', '(a')", "unfinished capture"),
        ("string.match('a', 'a)')", "invalid pattern capture"),
        ("string.find('a', '%1')", "invalid capture index"),
        (
            "string.find('a', '%f')",
            "missing '[' after '%f' in pattern",
        ),
        ("string.find('a', '%b')", "unbalanced pattern"),
        ("string.gsub('a', 'a', '%2')", "invalid capture index"),
        (
            "string.gsub('a', 'a')",
            "bad argument #3 to 'gsub' (string/function/table expected)",
        ),
        (
            "string.gsub('a', 'a', function() return {} end)",
            "invalid replacement value (a table)",
        ),
        (
            "string.find()",
            "bad argument #1 to 'find' (string expected, got no value)",
        ),
        (
            "table.concat({1, {}, 3})",
            "invalid value (table) at index 2 in table for 'concat'",
        ),
        (
            "table.concat({}, 'x', 1, 2147483647)",
            "invalid value (nil) at index 1 in table for 'concat'",
        ),
        (
            "table.concat(1)",
            "bad argument #1 to 'concat' (table expected, got number)",
        ),
        (
            "(next(nil))",
            "bad argument #1 to 'next' (table expected, got nil)",
        ),
    ] {
        check(&[(
            &format!("return {code}"),
            &format!("ERR user_script:1: {error}{location}"),
        )]);
    }
}

#[test]
fn a_script_cannot_catch_its_interruption() {
    let kill = Arc::new(AtomicBool::new(false));
    let vm = Vm::start(kill.clone()).unwrap();
    for code in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local f = coroutine.wrap(function() while true do end end) while true do pcall(f) end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
    ] {
        assert_eq!(
            eval_within(&vm, code, SHORT_TIMEOUT),
            "out of time",
            "{code}"
        );
    }
    assert_eq!(eval(&vm, "return 1"), ":1|", "the VM is still usable");

    kill.store(true, Relaxed);
    let killed = eval(
        &vm,
        "while true do pcall(function() while true do end end) end",
    );
    assert!(
        killed.starts_with(
            "ERR Script killed by user with SCRIPT KILL... script: sha, on @user_script:1."
        ),
        "{killed}"
    );

    // An earlier kill must not abort the next FUNCTION LOAD.
    let code = b"for i = 1, 10000 do end redis.register_function('f', function() end)";
    assert!(vm.register_library(code, LIBRARY_LOAD_MAX).is_ok());
    assert_eq!(eval(&vm, "return 1"), ":1|");
}

fn call(vm: &Vm, f: &Registered) -> String {
    let mut out = ReplyBuffer::new(Proto::Resp2);
    let until = Instant::now() + Duration::from_secs(5);
    let run = Run {
        name: "f",
        keys: &[b"k"],
        args: &[b"a"],
        function: true,
        until,
    };
    match vm.run(&f.callback, &run, &mut Echo, &mut out) {
        Ended::Failed { text, .. } => String::from_utf8_lossy(&text).into_owned(),
        _ => String::from_utf8_lossy(out.as_slice()).replace("\r\n", "|"),
    }
}

#[test]
fn libraries_register_functions() {
    let vm = Vm::start(Arc::default()).unwrap();
    let code = "local function two() return 2 end
        redis.register_function('f1', function(keys, args) return {keys[1], args[1], two(), #redis.call('x')} end)
        redis.register_function{function_name='f2', callback=function() return KEYS end, flags={'no-writes'}, description='d'}";
    let functions = vm
        .register_library(code.as_bytes(), LIBRARY_LOAD_MAX)
        .unwrap();
    assert_eq!(call(&vm, &functions[0]), "*4|$1|k|$1|a|:2|:1|");
    assert!(
        call(&vm, &functions[1])
            .contains("nonexistent global variable 'KEYS' script: f, on @user_function:3.")
    );
    assert!(functions[1].marks.no_writes());
    assert_eq!(functions[1].description.as_deref(), Some(&b"d"[..]));

    for (code, error) in [
        (
            "redis.call('x')",
            "Script attempted to access nonexistent global variable 'call'",
        ),
        (
            "math.random()",
            "Script attempted to access nonexistent global variable 'math'",
        ),
        ("a = 1", "Attempt to modify a readonly table"),
        ("while true do end", "FUNCTION LOAD timeout"),
        (
            "redis.register_function('f', 1)",
            "second argument to redis.register_function must be a function",
        ),
        (
            "redis.register_function('a b', function() end)",
            "Library names can only contain",
        ),
        (
            "redis.register_function{function_name='f', callback=function() end, flags={'x'}}",
            "unknown flag given",
        ),
    ] {
        let got = vm
            .register_library(code.as_bytes(), LIBRARY_LOAD_MAX)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        assert!(
            got.starts_with("Error registering functions: ") && got.contains(error),
            "{code}: {got}"
        );
    }

    // A function cannot misuse a reference to the load-time `redis` table.
    let code = "local lib = redis
        lib.register_function('f1', function() lib.math = math end)
        lib.register_function('f2', function() lib.register_function('f3', function() end) end)
        lib.register_function('f4', function() redis.register_function('f3', function() end) end)";
    let functions = vm
        .register_library(code.as_bytes(), LIBRARY_LOAD_MAX)
        .unwrap();
    assert!(call(&vm, &functions[0]).contains("Attempt to modify a readonly table"));
    assert!(call(&vm, &functions[1]).contains("can only be called on FUNCTION LOAD command"));
    assert!(
        call(&vm, &functions[2])
            .contains("attempt to call field 'register_function' (a nil value)")
    );
}

/// A large live heap must not trigger a full collection after every run.
#[test]
fn a_large_live_heap_delays_collection() {
    let vm = Vm::start(Arc::default()).unwrap();
    let code = "local t = {} for i = 1, 6e5 do t[i] = {} end
        redis.register_function('f', function() for i = 1, 1e4 do t[1] = {} end return #t end)";
    let functions = vm
        .register_library(code.as_bytes(), Duration::from_secs(10))
        .unwrap();
    let in_use = vm.memory();
    assert!(in_use > SCRIPT_MEMORY_KEPT);
    assert_eq!(call(&vm, &functions[0]), ":600000|");
    assert!(vm.memory() > in_use + 100_000);
}

/// After 10,000 runs, the VM holds only a small amount of uncollected garbage.
#[test]
fn runs_do_not_leak_memory() {
    let vm = Vm::start(Arc::default()).unwrap();
    let code = "redis.register_function('f', function(keys) return redis.call('x', keys[1]) end)";
    let functions = vm
        .register_library(code.as_bytes(), LIBRARY_LOAD_MAX)
        .unwrap();
    for _ in 0..10_000 {
        assert_eq!(call(&vm, &functions[0]), "*2|$1|x|$1|k|");
    }
    let left = vm.memory();
    assert!(left < 1 << 20, "{left} bytes");
}

/// The expected errors follow the C sources of Redis 7.2.6.
#[test]
fn libraries_reject_arguments_as_in_redis() {
    let location = " script: sha, on @user_script:1.";
    for (code, error) in [
        (
            "('x'):rep({})",
            "bad argument #1 to 'rep' (number expected, got table)",
        ),
        (
            "bit.band(1, {})",
            "bad argument #2 to 'band' (number expected, got table)",
        ),
        (
            "math.random('x')",
            "bad argument #1 to 'random' (number expected, got string)",
        ),
        (
            "math.random(2, 1)",
            "bad argument #2 to 'random' (interval is empty)",
        ),
        (
            "struct.pack('i')",
            "bad argument #2 to 'pack' (number expected, got nil)",
        ),
        (
            "struct.unpack('b', 'a', -1)",
            "bad argument #2 to 'unpack' (data string too short)",
        ),
        (
            "cmsgpack.unpack_limit('')",
            "bad argument #2 to 'unpack_limit' (number expected, got no value)",
        ),
        (
            "cjson.decode(cjson.null)",
            "bad argument #1 to 'decode' (string expected, got userdata)",
        ),
        (
            "cjson.decode('{\"a')",
            "Expected object key string but found unexpected end of string at character 4",
        ),
        (
            "cjson.decode('[1 \"')",
            "Expected comma or array end but found unexpected end of string at character 5",
        ),
        (
            "cjson.decode('[1 nan]')",
            "Expected comma or array end but found T_NUMBER at character 4",
        ),
        (
            "cjson.encode_sparse_array(true, -1)",
            "bad argument #1 to 'encode_sparse_array' (expected integer between 0 and 2147483647)",
        ),
        (
            "cjson.encode_invalid_numbers('x')",
            "bad argument #1 to 'encode_invalid_numbers' (invalid option 'x')",
        ),
    ] {
        check(&[(
            &format!("return {code}"),
            &format!("ERR user_script:1: {error}{location}"),
        )]);
    }

    check(&[
        (
            "local ok, e = pcall(string.rep) return e",
            "$54|bad argument #1 to '?' (string expected, got no value)|",
        ),
        (
            "return {cjson.encode_sparse_array(nil, 5)}",
            "*3|$-1|:5|:10|",
        ),
        (
            "return {cjson.encode_invalid_numbers('null'), cjson.encode({1/0})}",
            "*2|$4|null|$6|[null]|",
        ),
        ("return {cjson.encode_keep_buffer('off')}", "*1|$-1|"),
        // The argument is outside the range that LuaBitOp supports.
        ("return bit.tobit(2^53 + 2)", ":1|"),
        (
            "return {struct.size('!32bi32'), struct.size('c2147483647c1')}",
            "*2|:64|:2147483648|",
        ),
        (
            "redis.setresp(3.7); return type(redis.call('null'))",
            "$3|nil|",
        ),
    ]);
}

/// Detects hash collisions by their effect: colliding keys are traversed in an order that does not
/// depend on their text.
#[test]
fn every_byte_of_a_string_is_hashed() {
    let code = "
        local function order(len, at, first)
            local keys, seen = {}, {}
            for i = 1, 12 do
                keys[('x'):rep(at - 1) .. string.char(first + i * i) .. ('x'):rep(len - at)] = i
            end
            for _, i in pairs(keys) do seen[#seen + 1] = i end
            return table.concat(seen, ' ')
        end
        for _, len in ipairs{40, 128, 129, 160, 1000} do
            for at = 1, len do
                if order(len, at, 0) == order(len, at, 37) then return {len, at} end
            end
        end
        return 0";
    check(&[(code, ":0|")]);
}
