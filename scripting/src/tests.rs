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
    let (mut host, mut out) = (TestHost(interpreter.kill_switch()), Vec::new());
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
        ("return loadstring", "nonexistent global variable 'loadstring'"),
        ("return os", "nonexistent global variable 'os'"),
        ("return unpack({}, 0, 2147483647)", "too many results"),
        ("return unpack({1, 2, 3}, 2^31, 2^31 - 1)", "too many results"),
        ("return unpack({}, 0, -2^31 - 1)", "too many results"),
        ("table.insert({}, 2^31, 1)", "position out of bounds"),
        ("return ('a'):rep(1e6):match(('a?'):rep(1e6))", "pattern too complex"),
        ("local function f() return f() + 1 end f()", "stack overflow"),
        ("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting"),
        ("return cjson.decode(('['):rep(1e5))", "recursion limit"),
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
        ("local s = 'x' while true do s = s .. s end", "memory limit"),
        ("pcall(function() local s = 'x' while true do s = s .. s end end)", "memory limit"),
        ("local t = ('x'):rep(1e6) for i = 1, 60 do t = {t, t} end return t", "too large"),
        // The strings use most of the limit quickly, and the tables must exceed it.
        (
            "local s, r, t = ('x'):rep(2^20), {}, {ok = 'x'} for i = 1, 47 do r[i] = s end \
             for i = 1, 60 do t = {t, t} end r[48] = t return r",
            "too large",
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
