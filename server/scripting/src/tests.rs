use strandline_redis::resp::{Protocol, Reply};

use crate::{Error, Host, Interpreter, KillSwitch, Script};

/// Answers `RAW bytes` with those bytes, and `ECHO ...` with its arguments.
struct TestHost(KillSwitch);

impl Host for TestHost {
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String> {
        match &command[0][..] {
            b"RAW" => reply.replay(&command[1]),
            b"ECHO" => {
                reply.array(command.len() - 1);
                command[1..].iter().for_each(|argument| reply.bulk(argument));
            }
            b"KILL" => {
                self.0.kill();
                reply.ok();
            }
            b"ABORT" => return Err("ERR aborted by the host".into()),
            b"PANIC" => panic!("as the test asked"),
            _ => reply.error("WRONGTYPE no"),
        }
        Ok(())
    }

    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool> {
        Some(command[0] == b"ECHO")
    }
}

fn interpreter() -> Interpreter {
    let mut interpreter = Interpreter::new().unwrap();
    interpreter.instructions_max = 2_000_000;
    interpreter
}

/// Returns the RESP3 reply with a space in place of each CRLF.
fn run(interpreter: &mut Interpreter, source: &str) -> Result<String, Error> {
    let mut host = TestHost(interpreter.kill_switch());
    let mut out = Vec::new();
    let script = Script::parse(source.as_bytes())?;
    let mut reply = Reply::new(&mut out, Protocol::Resp3);
    interpreter.run(&script, &[b"key"], &[b"argument"], &mut host, &mut reply)?;
    Ok(String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().to_owned())
}

fn check_replies(cases: &[(&str, &str)]) {
    let mut interpreter = interpreter();
    for (source, expected) in cases {
        assert_eq!(run(&mut interpreter, source).as_deref(), Ok(*expected), "{source}");
    }
}

#[test]
fn values_are_converted_as_in_redis() {
    check_replies(&[
        ("return {KEYS[1], ARGV[1], 3.9, true, false, nil, 1}", "*5 $3 key $8 argument :3 :1 _"),
        ("return {map = {a = {double = 1.5}}}", "%1 $1 a ,1.5"),
        ("math.randomseed(1) return {math.random(1000), math.random(7, 7)}", "*2 :42 :7"),
        ("return redis.status_reply('FINE')", "+FINE"),
        ("return redis.error_reply('MINE bad')", "-MINE bad"),
        ("return redis.call('ECHO', 1, 0.5, 2^53)", "*3 $1 1 $3 0.5 $16 9007199254740992"),
        (r"return redis.call('RAW', '$-1\r\n') == false", ":1"),
        (r"return redis.call('RAW', '%1\r\n+a\r\n~1\r\n:2\r\n')", "%1 +a ~1 :2"),
        ("return redis.pcall('BAD')", "-WRONGTYPE no"),
        ("return select(2, pcall(redis.call, 'BAD'))", "$12 WRONGTYPE no"),
        ("return redis.acl_check_cmd('ECHO')", ":1"),
        (
            "local t = {} for i = 1, 7000 do t[i] = 'x' .. i end return #redis.call('ECHO', unpack(t))",
            ":7000",
        ),
        ("#!lua flags=no-writes\nreturn 1", ":1"),
    ]);
}

#[test]
fn libraries_match_redis() {
    check_replies(&[
        ("return redis.sha1hex('')", "$40 da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        (
            "return {bit.band(7, 6, 12), bit.lshift(1, 31), bit.tohex(255, -2)}",
            "*3 :4 :-2147483648 $2 FF",
        ),
        (
            "return cjson.encode({1, 'a/b', {}, {k = 0.1}, cjson.null})",
            r#"$28 [1,"a\/b",{},{"k":0.1},null]"#,
        ),
        (
            r#"local t = cjson.decode('{"a":[1,null]}') return {t.a[1], t.a[2] == cjson.null}"#,
            "*2 :1 :1",
        ),
        (
            "return {cmsgpack.unpack(cmsgpack.pack({1, -300, 'x'}, 2^40))}",
            "*2 *3 :1 :-300 $1 x :1099511627776",
        ),
        ("return cmsgpack.unpack(cmsgpack.pack({a = 0.1})).a == 0.1", ":1"),
        (
            "return {struct.unpack('>hBc0s', struct.pack('>hBc0s', -2, 2, 'ab', 'c'))}",
            "*4 :-2 $2 ab $1 c :8",
        ),
        ("return struct.size('!4bi')", ":8"),
    ]);
}

#[test]
fn scripts_can_use_the_rarer_parts_of_the_api() {
    check_replies(&[
        ("return loadstring('return ARGV[1]')()", "$8 argument"),
        ("local s = 'return 7' return load(function() local t = s s = nil return t end)()", ":7"),
        (
            "local f = coroutine.wrap(function() coroutine.yield(redis.call('ECHO', 1)) end) return f()",
            "*1 $1 1",
        ),
        ("collectgarbage() collectgarbage('stop') return collectgarbage('count') > 0", ":1"),
        ("redis.set_repl(redis.REPL_NONE) return os.clock() >= 0", ":1"),
        ("return cjson.new().encode({1})", "$3 [1]"),
        ("redis.setresp(3) return {true, false, {big_number = '12'}}", "*3 #t #f (12"),
    ]);
}

#[test]
fn errors_name_the_script_and_the_line() {
    let source = "local a = 1\nredis.call('BAD')";
    let sha = Script::parse(source.as_bytes()).unwrap().sha().to_owned();
    let expected = format!("WRONGTYPE no script: {sha}, on @user_script:2.");
    assert_eq!(run(&mut interpreter(), source), Err(Error::Raised(expected)));
    for source in ["return (", "#!python\n", "#!lua flags=odd\n", "\x1bLua"] {
        assert!(matches!(run(&mut interpreter(), source), Err(Error::Invalid(_))), "{source}");
    }
}

#[test]
fn scripts_cannot_leave_the_sandbox() {
    let mut interpreter = interpreter();
    for (source, expected) in [
        ("x = 1", "readonly table"),
        ("redis.call = nil", "readonly table"),
        ("rawset(_G, 'x', 1)", "readonly table"),
        ("setmetatable(_G, {})", "readonly table"),
        ("table.insert(string, 1)", "readonly table"),
        ("getmetatable('').__index = nil", "attempt to index"),
        ("return loadfile", "nonexistent global variable 'loadfile'"),
        ("return loadstring('return loadfile')()", "nonexistent global variable 'loadfile'"),
        ("return assert(loadstring('\\27Lua'))", "binary chunk"),
        ("loadstring('x = 1')()", "readonly table"),
        ("return os.execute('true')", "attempt to call field 'execute'"),
        ("return unpack({}, 0, 2147483647)", "too many results"),
        ("return unpack({1, 2, 3}, 2^31, 2^31 - 1)", "too many results"),
        ("return unpack({}, 0, -2^31 - 1)", "too many results"),
        ("table.insert({}, 2^31, 1)", "position out of bounds"),
        // This sparse table has a length of 2^25.
        (
            "local s = '' for i = 0, 25 do s = s .. '[' .. 2^i .. '] = 1,' end \
             table.remove(loadstring('return {' .. s .. '}')(), 1)",
            "position out of bounds",
        ),
        ("return ('a'):rep(1e6):match(('a?'):rep(1e6))", "pattern too complex"),
        ("local function f() return f() + 1 end f()", "stack overflow"),
        ("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting"),
        ("local t = {} t.a = t return cjson.encode(t)", "excessive nesting"),
        ("return cjson.decode(('['):rep(1e5))", "too many nested"),
        (r"return cmsgpack.unpack(('\145'):rep(1e5))", "excessive nesting"),
        (r"return cmsgpack.unpack('\221\255\255\255\255')", "Missing bytes"),
        ("return struct.unpack('c4000000000', '')", "too short"),
    ] {
        match run(&mut interpreter, source) {
            Err(Error::Raised(text)) if text.contains(expected) => {}
            other => panic!("{source}: {other:?}"),
        }
    }
}

#[test]
fn scripts_over_a_limit_are_aborted_and_the_interpreter_stays_usable() {
    let mut interpreter = interpreter();
    for (source, expected) in [
        ("while true do end", "instructions"),
        ("while true do pcall(function() while true do end end) end", "instructions"),
        ("local function f() while true do end end xpcall(f, f)", "instructions"),
        (
            "while true do coroutine.resume(coroutine.create(loadstring('while 1 do end'))) end",
            "instr",
        ),
        ("local s = 'x' while true do s = s .. s end", "memory limit"),
        ("pcall(function() local s = 'x' while true do s = s .. s end end)", "memory limit"),
        ("local t = ('x'):rep(1e6) for i = 1, 60 do t = {t, t} end return t", "too large"),
        // The strings use most of the limit quickly, and the tables must exceed it.
        (
            "local s, r, t = ('x'):rep(2^20), {}, {ok = 'x'} for i = 1, 47 do r[i] = s end \
             for i = 1, 60 do t = {t, t} end r[48] = t return r",
            "too large",
        ),
        ("return ('a'):rep(99):find(('a*'):rep(20) .. 'b')", "instructions"),
        ("pcall(string.gsub, ('a'):rep(1e5), '.-b', '') return 1", "instructions"),
        ("for _ in ('('):rep(1e5):gmatch('%b()') do end", "instructions"),
        ("redis.call('KILL') return ('a'):rep(99):match(('a-'):rep(20) .. 'b')", "SCRIPT KILL"),
        ("local t = {} for i = 1, 999 do t[i] = -i end redis.call('KILL') table.sort(t)", "KILL"),
        ("return ('a'):rep(1e6):gsub('.+', ('%0'):rep(200))", "memory limit"),
        (
            "local s, t = ('x'):rep(1e7), {} for i = 1, 20 do t[i] = redis.call('ECHO', i .. s) end",
            "memory limit",
        ),
        ("redis.call('KILL') while true do end", "SCRIPT KILL"),
        ("pcall(redis.pcall, 'ABORT') return 1", "aborted by the host"),
    ] {
        match run(&mut interpreter, source) {
            Err(Error::Aborted(text)) if text.contains(expected) => {}
            other => panic!("{source}: {other:?}"),
        }
        assert_eq!(run(&mut interpreter, "return 1").as_deref(), Ok(":1"));
    }
}

#[test]
fn encoding_many_tables_counts_against_the_limit() {
    let mut interpreter = interpreter();
    interpreter.instructions_max = 5_000;
    for result in ["cjson.encode(t)", "cmsgpack.pack(t)", "t"] {
        let source = format!("local t = {{}} for i = 1, 13 do t = {{t, t}} end return {result}");
        match run(&mut interpreter, &source) {
            Err(Error::Aborted(text)) if text.contains("instructions") => {}
            other => panic!("{result}: {other:.80?}"),
        }
    }
}

#[test]
fn scripts_that_redis_accepts_run_to_their_end() {
    check_replies(&[
        ("redis.log(redis.LOG_DEBUG, 'old', false, nil, {}, 1) redis.debug('x') return 1", ":1"),
        ("return redis.sha1hex(false) == server.sha1hex('')", ":1"),
        (r"return cjson.decode(cjson.encode({'\128\4\255'}))[1] == '\128\4\255'", ":1"),
        (r#"return cjson.decode('["a\tb\\u00e9\\ud83d\\ude00\\n"]')[1]"#, "$10 a\tbé😀"),
        (
            "local t = cjson.decode('[NaN, -Infinity, 0x1F, +1, 1e2]') \
             return {t[1] ~= t[1], t[2] == -1/0, t[3], t[4], t[5]}",
            "*5 :1 :1 :31 :1 :100",
        ),
        ("return #cjson.encode(cjson.decode(('['):rep(256) .. (']'):rep(256)))", ":512"),
        ("cjson.decode_array_with_array_mt(true) return cjson.encode(cjson.decode('[]'))", "$2 []"),
        ("cjson.encode_sparse_array(true) return cjson.encode({[50] = 1})", r#"$8 {"50":1}"#),
        ("return pcall(cjson.encode, {[50] = 1}) == false", ":1"),
        ("cjson.encode_number_precision(3) return cjson.encode(1 / 3)", "$5 0.333"),
        ("return (pcall(cjson.decode, '[1,]') or pcall(cjson.decode, '{} x')) == false", ":1"),
        (
            "return select(2, pcall(string.gsub, 'a', 'a', function() redis.call('BAD') end))",
            "$12 WRONGTYPE no",
        ),
    ]);
}

/// Lua's own functions are the reference. They exist in a state without the sandbox.
#[test]
fn string_patterns_behave_as_in_lua() {
    let source = r#"
        local items = {'a', 'b', '.', '%a', '%D', '%s', '[ab]', '[^a]', '[a-c%d]', '[]a-]', '*', '+',
            '-', '?', '(', ')', '()', '(.)', '(a*)', '^', '$', '%1', '%b()', '%f[%w]', '%', '[', '%z'}
        local letters = {'a', 'a', 'b', 'c', '1', ' ', '(', ')', '-', ']', '^', '\0'}
        local seed, lines = 1, {}
        local function below(bound)
            seed = seed * 16807 % 2147483647
            return seed % bound
        end
        local function draw(choices, count)
            local text = ''
            for _ = 1, below(count) do text = text .. choices[below(#choices) + 1] end
            return text
        end
        local function all(subject, pattern)
            local text = ''
            for one, other in string.gmatch(subject, pattern) do text = text .. one .. tostring(other) end
            return text
        end
        local function add(ok, ...)
            local line = tostring(ok)
            for at = 1, ok and select('#', ...) or 0 do line = line .. ',' .. tostring((select(at, ...))) end
            lines[#lines + 1] = line
        end
        for _ = 1, 1500 do
            local subject, pattern = draw(letters, 8), draw(items, 5)
            add(true, subject, pattern)
            add(pcall(string.find, subject, pattern, below(12) - 4, below(9) == 0))
            add(pcall(string.match, subject, pattern))
            add(pcall(all, subject, pattern))
            add(pcall(string.gsub, subject, pattern, '<%0%1%%>', below(5)))
            add(pcall(string.gsub, subject, pattern, {a = 1, b = false, [''] = 'x'}))
            add(pcall(string.gsub, subject, pattern, function(one, other) return other end))
        end
        return table.concat(lines, '\n')"#;
    let expected: String = mlua::Lua::new().load(source).eval().unwrap();
    let found = run(&mut Interpreter::new().unwrap(), source).unwrap();

    let found: Vec<_> = found.split_once(' ').unwrap().1.lines().collect();
    let expected: Vec<_> = expected.lines().collect();
    assert_eq!(found.len(), expected.len());
    found
        .chunks(7)
        .zip(expected.chunks(7))
        .for_each(|(found, expected)| assert_eq!(found, expected));
}

/// A table lists its keys in the order of their hashes. If those were all equal, the order would
/// not depend on the bytes that Lua's own hash skips.
#[test]
fn every_byte_of_a_long_string_is_hashed() {
    let source = "local function order(salt) \
            local t, text = {}, '' \
            for i = 10, 40 do t[salt .. i .. ('x'):rep(1000)] = i end \
            for _, i in pairs(t) do text = text .. i end \
            return text \
        end \
        return order('a') ~= order('b')";
    check_replies(&[(source, ":1")]);
}

#[test]
fn a_panic_of_the_host_reaches_the_caller_and_the_interpreter_stays_usable() {
    let mut interpreter = interpreter();
    let attempt =
        std::panic::AssertUnwindSafe(|| run(&mut interpreter, "pcall(redis.call, 'PANIC')"));
    assert!(std::panic::catch_unwind(attempt).is_err());
    assert_eq!(run(&mut interpreter, "return 1").as_deref(), Ok(":1"));
}
