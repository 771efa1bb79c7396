use std::sync::Arc;

use strandline_redis::error::CommandError;
use strandline_redis::memory::{Conditions, Meter, RequestMemory};
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::state::kill_switch::{Cause, KillSwitch};
use strandline_test_script::{Test, fits, parse};

use crate::memory::Pool;
use crate::{Error, Host, Interpreter, Script};

/// Answers `RAW bytes` with those bytes, and `ECHO ...` with its arguments.
struct TestHost(KillSwitch);

impl Host for TestHost {
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String> {
        match &command[0][..] {
            b"RAW" => reply.replay(&command[1]),
            b"ECHO" => {
                reply.array(command.len() - 1);
                for argument in &command[1..] {
                    reply.bulk(argument);
                }
            }
            b"KILL" => {
                self.0.stop_current(Cause::Killed);
                reply.ok();
            }
            b"ABORT" => return Err("ERR aborted by the host".into()),
            b"PANIC" => panic!("as the test asked"),
            _ => reply.error("WRONGTYPE no"),
        }
        Ok(())
    }

    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool> {
        if command[0] == b"KILL" {
            self.0.stop_current(Cause::Killed);
        }
        Some(command[0] == b"ECHO")
    }

    fn note_returned_error(&mut self, text: &str) {
        if text == "KILL" {
            self.0.stop_current(Cause::Killed);
        }
    }
}

fn interpreter() -> Interpreter {
    let mut interpreter = Interpreter::new().unwrap();
    interpreter.instructions_max = 2_000_000;
    interpreter
}

/// Returns the RESP3 reply with a space in place of each CRLF.
fn run(interpreter: &mut Interpreter, source: &str) -> Result<String, Error> {
    let mut host = TestHost(KillSwitch::default());
    interpreter.set_kill_switch(host.0.clone());
    let mut out = Vec::new();
    let script = Script::parse(source.as_bytes())?;
    let mut reply = Reply::new(&mut out, Protocol::Resp3);
    interpreter.run(&script, &[b"key"], &[b"argument"], &mut host, &mut reply)?;
    Ok(String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().to_owned())
}

/// Runs `tests.txt`, whose syntax is described in `docs/internals/testing.md`. A Lua script ends at
/// the next line with an arrow. Its output is its reply, or `raises` or `aborts` and its error. The
/// scripts under one title share an interpreter.
#[test]
fn scripts_have_the_listed_results() {
    for test in parse(include_str!("tests.txt")).iter().flat_map(Test::runs) {
        let mut interpreter = interpreter();
        for steps in test.steps.split_inclusive(|step| step.expected.is_some()) {
            let lines: Vec<_> = steps.iter().map(|step| step.command.as_str()).collect();
            let source = lines.join("\n");
            let expected = steps.last().unwrap().expected.as_ref().expect("an arrow is missing");

            let output = match run(&mut interpreter, &source) {
                Ok(reply) => reply,
                Err(Error::Raised(text)) => format!("raises {text}"),
                Err(Error::Aborted(text)) => format!("aborts {text}"),
                Err(error) => panic!("{source}: {error:?}"),
            };
            assert!(fits(&output, expected), "{source}: {output} is not {expected}");
            assert_eq!(run(&mut interpreter, "return 1").as_deref(), Ok(":1"), "after {source}");
        }
    }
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
fn compiling_is_stopped_and_counts_against_the_limit() {
    let mut interpreter = interpreter();
    let switch = KillSwitch::default();
    switch.stop_current(Cause::Killed);
    interpreter.set_kill_switch(switch);
    let stopped = interpreter.check(&Script::parse(b"return 1").unwrap());
    assert_eq!(stopped, Err(Error::Aborted(Cause::Killed.to_string())));

    // The part before the limit would be a valid script.
    interpreter.instructions_max = 5_000;
    let long = format!("return 1{}+ 1", " ".repeat(10_000));
    for source in [&long, "return pcall(loadstring, (' '):rep(10000))"] {
        match run(&mut interpreter, source) {
            Err(Error::Aborted(text)) if text.contains("instructions") => {}
            other => panic!("{other:.80?}"),
        }
    }
}

#[test]
fn a_killed_script_calls_no_further_function() {
    // The run would end before the instructions are counted again.
    let stopped = run(&mut interpreter(), "redis.acl_check_cmd('KILL') return #('a'):upper()");
    assert_eq!(stopped, Err(Error::Aborted(Cause::Killed.to_string())));
}

/// Lua's own functions are the reference. They exist in a state without the sandbox.
#[test]
fn string_patterns_behave_as_in_lua() {
    let source = include_str!("tests.lua");
    let expected: String = mlua::Lua::new().load(source).eval().unwrap();
    let found = run(&mut Interpreter::new().unwrap(), source).unwrap();

    let found: Vec<_> = found.split_once(' ').unwrap().1.lines().collect();
    let expected: Vec<_> = expected.lines().collect();
    assert_eq!(found.len(), expected.len());
    for (found, expected) in found.chunks(7).zip(expected.chunks(7)) {
        assert_eq!(found, expected);
    }
}

#[test]
fn a_panic_of_the_host_reaches_the_caller_and_the_interpreter_stays_usable() {
    let mut interpreter = interpreter();
    let attempt =
        std::panic::AssertUnwindSafe(|| run(&mut interpreter, "pcall(redis.call, 'PANIC')"));
    assert!(std::panic::catch_unwind(attempt).is_err());
    assert_eq!(run(&mut interpreter, "return 1").as_deref(), Ok(":1"));
}

#[test]
fn a_long_error_is_shortened() {
    for source in ["error(('x'):rep(2^21))", "error({err = ('x'):rep(2^21)})"] {
        let outcome = run(&mut interpreter(), source);
        assert!(matches!(outcome, Err(Error::Raised(text)) if text.len() < 1 << 21), "{source}");
    }
}

/// Regression: once they had filled the interpreter, valid scripts failed to compile.
#[test]
fn scripts_that_are_never_run_make_room_for_others() {
    let mut interpreter = interpreter();
    interpreter.limit_memory(1 << 20);
    for number in 0..200 {
        let source = format!("local f {} return {number}", "f = function() end ".repeat(100));
        interpreter.check(&Script::parse(source.as_bytes()).unwrap()).unwrap();
    }
}

#[test]
fn a_replacement_stops_at_a_lowered_memory_limit() {
    let mut interpreter = interpreter();
    interpreter.limit_memory(1 << 20);
    // The invalid capture is reached only if the buffer outgrows the limit.
    match run(&mut interpreter, "return ('a'):rep(1e4):gsub('.+', ('%0'):rep(200) .. '%2')") {
        Err(Error::Aborted(text)) if text.contains("memory limit") => {}
        other => panic!("{other:.80?}"),
    }
}

#[test]
fn the_buffers_of_libraries_count_against_the_memory_limit() {
    // Each call ends with another error, unless its buffer is refused first.
    for call in [
        "cjson.encode({s, s, s, s, s, s, s, s, type})",
        "struct.pack('sssssssss', s, s, s, s, s, s, s, s, type)",
        "local t = s for i = 1, 10 do t = {t, t} end cmsgpack.pack(t)",
    ] {
        let mut interpreter = interpreter();
        interpreter.limit_memory(1 << 20);
        run(&mut interpreter, "local s = ('x'):rep(1e5)").unwrap();
        match run(&mut interpreter, &format!("local s = ('x'):rep(1e5) {call}")) {
            Err(Error::Aborted(text)) if text.contains("memory limit") => {}
            other => panic!("{call}: {other:.80?}"),
        }
    }
}

fn pool_of(len: usize) -> Arc<Pool> {
    let pool = Arc::<Pool>::default();
    pool.set_len_max(len);
    pool
}

fn member_of(pool: &Arc<Pool>) -> Interpreter {
    let mut interpreter = interpreter();
    interpreter.join(pool, None);
    interpreter
}

#[test]
fn scripts_that_need_much_memory_take_turns() {
    let pool = pool_of(16 << 20);
    let memory = Arc::new(RequestMemory::new(Conditions::default));
    memory.set_limit(32 << 20);
    let join = |interpreter: &mut Interpreter| {
        interpreter.join(&pool, Some(Arc::new(Meter::new(memory.clone()))));
    };

    let doubling = format!("local s = ('x'):rep(1e4) {}", "s = s .. s .. s .. s ".repeat(4));
    let repeated = "local s, t = ('x'):rep(1e4), {} for i = 1, 400 do t[i] = s end";
    for large in [
        doubling.clone(),
        format!("pcall(function() {doubling} end)"),
        format!("{repeated} cjson.encode(t)"),
        format!("{repeated} redis.pcall('RAW', ':1\\r\\n', unpack(t))"),
        format!("--{}", "x".repeat(200_000)),
    ] {
        let [mut first, mut second] = [interpreter(), interpreter()];
        join(&mut first);
        run(&mut first, &large).unwrap();

        join(&mut second);
        assert_eq!(run(&mut second, "return 1").as_deref(), Ok(":1"));
        let refused = Err(Error::Aborted(CommandError::MemoryBusy.to_string()));
        assert_eq!(run(&mut second, &large), refused, "{large:.200}");

        let _idle = first.into_idle().unwrap();
        join(&mut second);
        run(&mut second, &large).unwrap();
    }
}

#[test]
fn idle_interpreters_share_one_limit() {
    let pool = pool_of(16 << 20);
    let library = b"#!lua name=kept
        local kept = {} for i = 1, 600 do kept[i] = ('0123456789'):rep(1e3) .. i end
        redis.register_function('count', function() return #kept end)";
    let load = || {
        let mut interpreter = member_of(&pool);
        interpreter.load_library(library).unwrap();
        interpreter.into_idle()
    };

    let first = load().unwrap();
    assert!(load().is_none());
    assert!(member_of(&pool).into_idle().is_some());
    drop(first);
    assert!(load().is_some());
}
