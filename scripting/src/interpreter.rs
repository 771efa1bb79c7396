//! Compiles and runs scripts within their limits. `sandbox.lua` defines what a script can reach.

use std::collections::HashMap;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, StdLib, Table, Value};
use strandline_redis::resp::Reply;

use crate::convert::Converter;
use crate::libraries::{self, JsonSettings};
use crate::run::Run;
use crate::stack::{self, Buffers};
use crate::{Error, KillSwitch, Script};

/// The most Lua instructions that one run may execute. This takes a few seconds. A step of matching
/// a string pattern counts as an instruction.
pub const INSTRUCTIONS_MAX: u64 = 500_000_000;

/// The most memory that the interpreter may use, in bytes. It includes the compiled scripts.
pub const MEMORY_MAX: usize = 128 << 20;

/// Compiled scripts are discarded when their sources add up to this many bytes.
const COMPILED_LEN_MAX: usize = 8 << 20;

/// The name of a script in error messages.
const CHUNK_NAME: &str = "@user_script";

/// Executes the commands that a script calls.
pub trait Host {
    /// Executes a command and writes exactly one reply, which may be an error reply.
    ///
    /// `command` holds the name and the arguments, and is never empty.
    ///
    /// # Errors
    ///
    /// A text that ends the run as [`Error::Aborted`]. The script cannot catch it.
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String>;

    /// Returns whether the user may run a command, or `None` if there is no such command.
    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool>;
}

/// A Lua state that runs one script at a time. It stays on the thread that created it.
#[derive(Debug)]
pub struct Interpreter {
    lua: Lua,
    environment: Table,
    /// The function of `sandbox.lua` that sets `KEYS` and `ARGV` and calls a script.
    runner: Function,
    compiled: HashMap<String, Function>,
    compiled_len: usize,
    run: Rc<Run>,
    buffers: Buffers,
    converter: Converter,
    json_settings: Rc<JsonSettings>,
    pub(crate) instructions_max: u64,
}

impl Interpreter {
    /// Creates an interpreter.
    ///
    /// # Errors
    ///
    /// [`Error::Aborted`] if there is not enough memory.
    pub fn new() -> Result<Self, Error> {
        Self::create().map_err(|error| Error::Aborted(format!("ERR cannot start Lua: {error}")))
    }

    fn create() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let (run, json_settings) = (Rc::new(Run::default()), Rc::new(JsonSettings::default()));
        let native = libraries::load(&lua, &run, &json_settings)?;
        stack::install(&lua, &native.get("redis")?)?;
        add_error_handling(&lua, &native, &run)?;
        let (environment, runner) =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(native)?;
        lua.set_memory_limit(MEMORY_MAX)?;

        Ok(Self {
            converter: Converter::new(&lua)?,
            lua,
            environment,
            runner,
            compiled: HashMap::new(),
            compiled_len: 0,
            run,
            buffers: Buffers::default(),
            json_settings,
            instructions_max: INSTRUCTIONS_MAX,
        })
    }

    /// Returns the switch that stops this interpreter's scripts.
    pub fn kill_switch(&self) -> KillSwitch {
        self.run.kill_switch.clone()
    }

    /// Checks the syntax of a script without running it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] with the compiler's message.
    pub fn check(&mut self, script: &Script) -> Result<(), Error> {
        self.compile(script).map(drop)
    }

    fn compile(&mut self, script: &Script) -> Result<Function, Error> {
        if let Some(function) = self.compiled.get(script.sha()) {
            return Ok(function.clone());
        }
        // The fixed part bounds the number of tiny scripts, since each holds a slot in Lua's stack.
        let len = script.source().len() + 4096;
        if self.compiled_len + len > COMPILED_LEN_MAX {
            self.compiled.clear();
            self.compiled_len = 0;
        }
        // Lua 5.1's parser does not protect the chunk's name from the collector (CVE-2025-49844).
        self.lua.gc_stop();
        let chunk = self.lua.load(script.code()).set_name(CHUNK_NAME).set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.environment.clone()).into_function();
        self.lua.gc_restart();
        let function = function.map_err(|error| {
            Error::Invalid(format!("Error compiling script (new function): {}", message(&error)))
        })?;
        self.compiled.insert(script.sha().to_owned(), function.clone());
        self.compiled_len += len;
        Ok(function)
    }

    /// Runs a script with the given `KEYS` and `ARGV`, and writes its result to `reply`.
    ///
    /// # Errors
    ///
    /// See [`Error`]. Nothing has been written to `reply` then.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[&[u8]],
        arguments: &[&[u8]],
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
    ) -> Result<(), Error> {
        let function = self.compile(script)?;
        self.run.start(self.instructions_max);
        self.json_settings.reset();

        let (functions, lists) = ([&self.runner, &function], [keys, arguments]);
        let results =
            stack::call_script(&self.lua, functions, lists, &self.run, host, &mut self.buffers);
        let mark = reply.mark();
        let outcome = match results {
            Ok((true, value)) => self
                .converter
                .write_reply(&value, reply)
                .map_err(|error| Error::Aborted(format!("ERR {}", message(&error)))),
            Ok((false, problem)) => {
                must_stop(&self.run, &problem);
                Err(Error::Raised(self.describe(&problem, script)))
            }
            Err(mlua::Error::MemoryError(_)) => Err(Error::Aborted(out_of_memory())),
            Err(error) => Err(Error::Aborted(format!("ERR {}", message(&error)))),
        };
        let outcome = self.run.finish().map_or(outcome, |text| Err(Error::Aborted(text)));
        if outcome.is_err() {
            reply.rewind(mark);
        }
        if let Some(panic) = self.run.panic.take() {
            std::panic::resume_unwind(panic);
        }

        // Lua 5.1 does not collect when an allocation fails, so garbage could fail the next script.
        if self.lua.used_memory() > MEMORY_MAX / 4 {
            let _ = self.lua.gc_collect();
        }
        outcome
    }

    /// Returns the error reply for an error that a script did not catch, in Redis's format.
    fn describe(&self, problem: &Value, script: &Script) -> String {
        let code = if problem.is_table() { "" } else { "ERR " };
        let text = error_text(problem)
            .unwrap_or_else(|| if problem.is_table() { "ERR unknown error" } else { "nil" }.into());
        let (sha, line) = (script.sha(), self.run.error_line.get());
        format!("{code}{text} script: {sha}, on {CHUNK_NAME}:{line}.")
    }
}

/// Returns whether the run must end, given an error that the script has raised.
fn must_stop(run: &Run, problem: &Value) -> bool {
    if error_text(problem).is_some_and(|text| text.ends_with("not enough memory")) {
        run.abort(out_of_memory());
    }
    run.is_aborted()
}

/// Adds the functions that `sandbox.lua` uses to inspect errors.
fn add_error_handling(lua: &Lua, native: &Table, run: &Rc<Run>) -> mlua::Result<()> {
    let state = run.clone();
    let check = lua.create_function(move |_, problem: Value| Ok(must_stop(&state, &problem)))?;
    native.set("must_stop", check)?;

    let text = lua.create_function(|_, problem: Value| {
        Ok(error_text(&problem).filter(|_| problem.is_table() || problem.is_error()))
    })?;
    native.set("error_text", text)?;

    let state = run.clone();
    let note_error_line = lua.create_function(move |lua, problem: Value| {
        let frames = (0..DEPTH_SEARCHED).map_while(|level| {
            lua.inspect_stack(level, |frame| {
                let is_script = frame.source().source.as_deref() == Some(CHUNK_NAME);
                frame.current_line().filter(|_| is_script)
            })
        });
        state.error_line.set(frames.flatten().next().unwrap_or(1));
        Ok(problem)
    })?;
    native.set("note_error_line", note_error_line)
}

/// The number of stack frames that are searched for the script's line after an error.
const DEPTH_SEARCHED: usize = 16;

fn out_of_memory() -> String {
    let mebibytes = MEMORY_MAX >> 20;
    format!("ERR the script exceeded the memory limit of {mebibytes} MiB; nothing was written")
}

/// Returns the message of a raised value: a string, a number, `{err = ...}` or a native error.
fn error_text(problem: &Value) -> Option<String> {
    match problem {
        Value::String(text) => Some(text.to_string_lossy()),
        Value::Integer(_) | Value::Number(_) => problem.to_string().ok(),
        Value::Error(error) => Some(message(error)),
        Value::Table(table) => match table.raw_get("err") {
            Ok(Value::String(text)) => Some(text.to_string_lossy()),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the text of an error without the prefixes and the traceback that `mlua` adds.
fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::CallbackError { cause, .. } => message(cause),
        mlua::Error::RuntimeError(text)
        | mlua::Error::MemoryError(text)
        | mlua::Error::SyntaxError { message: text, .. } => text.clone(),
        other => other.to_string(),
    }
}
