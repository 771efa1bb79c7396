//! Compiles and runs scripts within their limits. `sandbox.lua` defines what a script can reach.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use strandline_redis::commands::functions;
use strandline_redis::memory::Meter;
use strandline_redis::resp::Reply;
use strandline_redis::state::kill_switch::KillSwitch;

use crate::convert::Converter;
use crate::libraries::{self, JsonSettings};
use crate::library::Library;
use crate::memory::Pool;
use crate::run::{INSTRUCTIONS_MAX, Run};
use crate::stack::{self, Buffers};
use crate::{Error, Host, Script};

/// The most memory that the interpreter may use, in bytes. It includes the compiled scripts.
pub const MEMORY_MAX: usize = 128 << 20;

/// Compiled scripts and libraries are discarded when their sources add up to this many bytes.
const COMPILED_LEN_MAX: usize = 16 << 20;

/// The rest of a longer error message is dropped. Its copies are outside Lua's memory limit.
const ERROR_LEN_MAX: usize = 1 << 20;

/// The name of a script in error messages.
const CHUNK_NAME: &str = "@user_script";
/// The name of a library in error messages.
const LIBRARY_CHUNK_NAME: &str = "@user_function";

/// The most instructions that loading a library may execute. This takes about as long as Redis's
/// limit of half a second.
const LOAD_INSTRUCTIONS_MAX: u64 = 50_000_000;

/// The host of a library that is being loaded, whose code has no way to call it.
struct NoCommands;

impl Host for NoCommands {
    fn call(&mut self, _: &[Vec<u8>], _: &mut Reply<'_>) -> Result<(), String> {
        Err("ERR a library cannot call commands while it is loaded".into())
    }

    fn is_allowed(&self, _: &[Vec<u8>]) -> Option<bool> {
        None
    }
}

/// The results of `functions.lua`, and the libraries that have been loaded with them.
#[derive(Debug)]
struct Libraries {
    environment: Table,
    loader: Function,
    runner: Function,
    /// The registered functions of each library, by the digest of its code.
    loaded: HashMap<String, Table>,
}

/// A Lua state that runs one script at a time. It stays on the thread that created it.
#[derive(Debug)]
pub struct Interpreter {
    lua: Lua,
    environment: Table,
    /// The function of `sandbox.lua` that sets `KEYS` and `ARGV` and calls a script.
    runner: Function,
    compiled: HashMap<String, Function>,
    libraries: Libraries,
    /// The size of the sources of the compiled scripts and of the loaded libraries.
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
        let run = Rc::new(Run::default());
        let json_settings = Rc::new(JsonSettings::default());
        let native = libraries::load(&lua, &run, &json_settings)?;
        stack::install(&lua, &native)?;
        add_error_handling(&lua, &native, &run)?;
        let note_error_line: Function = native.get("note_error_line")?;
        let (environment, runner, globals, read_only): (Table, Function, Table, Function) =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(native)?;
        let libraries = {
            let chunk = lua.load(include_str!("functions.lua")).set_name("=functions");
            let (environment, loader, runner) =
                chunk.call((globals, read_only, note_error_line))?;
            Libraries { environment, loader, runner, loaded: HashMap::new() }
        };
        lua.set_memory_limit(MEMORY_MAX)?;
        run.memory_max.set(MEMORY_MAX);

        Ok(Self {
            converter: Converter::new(&lua, run.clone())?,
            lua,
            environment,
            runner,
            compiled: HashMap::new(),
            libraries,
            compiled_len: 0,
            run,
            buffers: Buffers::default(),
            json_settings,
            instructions_max: INSTRUCTIONS_MAX,
        })
    }

    /// Sets the switch that stops this interpreter while it compiles or runs a script.
    pub fn set_kill_switch(&mut self, switch: KillSwitch) {
        self.run.kill_switch.replace(switch);
    }

    /// Limits this interpreter to `len` bytes, or to [`MEMORY_MAX`] if that is less.
    pub fn limit_memory(&mut self, len: usize) {
        let len = len.min(MEMORY_MAX);
        if self.run.memory_max.replace(len) != len {
            self.free_memory();
            self.lua.set_memory_limit(len).expect("the interpreter has its own allocator");
        }
    }

    /// Makes this interpreter share the limit of `pool`, and count its growth with `meter`. Each use
    /// must end with [`into_idle`](Self::into_idle).
    pub(crate) fn join(&mut self, pool: &Arc<Pool>, meter: Option<Arc<Meter>>) {
        self.run.meter.replace(meter);
        self.run.share.borrow_mut().join(pool);
        self.limit_memory(pool.len_max());
    }

    /// Ends a use of this interpreter, and returns it unless it holds too much to be kept.
    pub(crate) fn into_idle(self) -> Option<Self> {
        let keep = || self.run.share.borrow_mut().keep(self.lua.used_memory());
        self.run.meter.take();
        if !self.run.has_grown.take() && keep() {
            return Some(self);
        }

        let _ = self.lua.gc_collect();
        keep().then_some(self)
    }

    /// Checks the syntax of a script without running it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] with the compiler's message, or [`Error::Aborted`] if it was stopped.
    pub fn check(&mut self, script: &Script) -> Result<(), Error> {
        self.compile(script).map(drop)
    }

    fn compile(&mut self, script: &Script) -> Result<Function, Error> {
        if let Some(function) = self.compiled.get(script.sha()) {
            return Ok(function.clone());
        }
        let environment = self.environment.clone();
        let function = self.compile_chunk(script.code(), CHUNK_NAME, environment)?;
        let function = function.map_err(|text| {
            Error::Invalid(format!("Error compiling script (new function): {text}"))
        })?;
        self.compiled.insert(script.sha().to_owned(), function.clone());
        Ok(function)
    }

    /// Compiles code that the caller will keep, and makes room for it. The inner error is the
    /// compiler's message.
    fn compile_chunk(
        &mut self,
        code: &[u8],
        name: &str,
        globals: Table,
    ) -> Result<Result<Function, String>, Error> {
        // Compiled code can be many times larger than its source, and `SCRIPT LOAD` has no run
        // after which memory is freed. In a half full interpreter, every run would count as large.
        if self.lua.used_memory() > self.run.memory_max.get() / 3 {
            self.discard_compiled();
            let _ = self.lua.gc_collect();
        }

        // The fixed part bounds the number of tiny scripts, since each holds a slot in Lua's stack.
        let len = code.len() + 4096;
        if self.compiled_len + len > COMPILED_LEN_MAX {
            self.discard_compiled();
        }
        self.compiled_len += len;

        self.run.start(self.instructions_max);
        let compiled = stack::compile(&self.lua, code, name, &self.run).and_then(|function| {
            function.set_environment(globals)?;
            Ok(function)
        });
        if compiled.is_err() && self.lua.used_memory() > self.run.memory_max.get() / 4 {
            let _ = self.lua.gc_collect();
        }

        match self.run.finish() {
            Some(text) => Err(Error::Aborted(text)),
            None => Ok(compiled.map_err(|error| message(&error))),
        }
    }

    fn discard_compiled(&mut self) {
        self.compiled.clear();
        self.libraries.loaded.clear();
        self.compiled_len = 0;
    }

    /// Runs the code of a library, keeps its callbacks and returns its functions.
    pub(crate) fn load_library(
        &mut self,
        source: &[u8],
    ) -> Result<Vec<functions::Function>, Error> {
        let library = Library::parse(source)?;
        let environment = self.libraries.environment.clone();
        let chunk = self.compile_chunk(library.code, LIBRARY_CHUNK_NAME, environment)?;
        let chunk =
            chunk.map_err(|text| Error::Invalid(format!("Error compiling function: {text}")))?;

        self.run.start(self.instructions_max.min(LOAD_INSTRUCTIONS_MAX));
        let callees = [&self.libraries.loader, &chunk];
        let host = &mut NoCommands;
        let results =
            stack::call_script(&self.lua, callees, [&[]; 2], &self.run, host, &mut self.buffers);
        let registered = match (results, self.run.finish()) {
            (_, Some(_)) => Err("ERR FUNCTION LOAD timeout".to_owned()),
            (Ok((true, Value::Table(table))), None) => library
                .functions(&table)
                .map(|functions| (functions, table))
                .map_err(|error| message(&error)),
            (Ok((_, problem)), None) => Err(error_text(&problem).unwrap_or_default()),
            (Err(error), None) => Err(message(&error)),
        };
        self.free_memory();

        let (functions, table) = registered
            .map_err(|text| Error::Invalid(format!("Error registering functions: {text}")))?;
        if functions.is_empty() {
            return Err(Error::Invalid("No functions registered".into()));
        }
        self.libraries.loaded.insert(library.digest, table);
        Ok(functions)
    }

    /// Returns whether the library of a function has been loaded.
    pub(crate) fn has_function(&self, function: &functions::Function) -> bool {
        self.libraries.loaded.contains_key(&function.digest)
    }

    /// Like [`run`](Self::run), for a function whose library has been loaded.
    pub(crate) fn call_function(
        &mut self,
        function: &functions::Function,
        lists: [&[&[u8]]; 2],
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
    ) -> Result<(), Error> {
        let registered = self.libraries.loaded.get(&function.digest);
        let fields = registered.and_then(|all| all.raw_get::<Table>(&*function.name).ok());
        let callback = fields.and_then(|fields| fields.raw_get::<Function>("callback").ok());
        let callback = callback.ok_or_else(|| {
            Error::Invalid("the library has not registered the function again".into())
        })?;
        let runner = self.libraries.runner.clone();
        self.call([&runner, &callback], lists, [&function.name, LIBRARY_CHUNK_NAME], host, reply)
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
        let runner = self.runner.clone();
        self.call([&runner, &function], [keys, arguments], [script.sha(), CHUNK_NAME], host, reply)
    }

    /// Passes a script or callback to its runner. `names` are its own and that of its chunk.
    fn call(
        &mut self,
        functions: [&Function; 2],
        lists: [&[&[u8]]; 2],
        names: [&str; 2],
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
    ) -> Result<(), Error> {
        self.run.start(self.instructions_max);
        self.json_settings.set(Default::default());

        let results =
            stack::call_script(&self.lua, functions, lists, &self.run, host, &mut self.buffers);
        let mark = reply.mark();
        let outcome = match results {
            Ok((true, value)) => self
                .converter
                .write_reply(&value, host, reply)
                .map_err(|error| Error::Aborted(format!("ERR {}", message(&error)))),
            Ok((false, problem)) => {
                must_stop(&self.run, &problem);
                Err(Error::Raised(self.describe(&problem, names)))
            }
            Err(mlua::Error::MemoryError(_)) => Err(Error::Aborted(out_of_memory(&self.run))),
            Err(error) => Err(Error::Aborted(format!("ERR {}", message(&error)))),
        };
        let outcome = self.run.finish().map_or(outcome, |text| Err(Error::Aborted(text)));
        if outcome.is_err() {
            reply.rewind(mark);
        }
        if let Some(panic) = self.run.panic.take() {
            std::panic::resume_unwind(panic);
        }

        self.free_memory();
        outcome
    }

    /// Lua 5.1 does not collect when an allocation fails, so garbage could fail the next script. So
    /// could the data that libraries keep in their local variables.
    fn free_memory(&mut self) {
        if self.lua.used_memory() > self.run.memory_max.get() / 4 {
            let _ = self.lua.gc_collect();
        }
        if self.lua.used_memory() > self.run.memory_max.get() / 2 {
            self.discard_compiled();
            let _ = self.lua.gc_collect();
        }
    }

    /// Returns the error reply for an error that a script did not catch, in Redis's format.
    fn describe(&self, problem: &Value, [name, chunk]: [&str; 2]) -> String {
        let code = if problem.is_table() { "" } else { "ERR " };
        let text = error_text(problem)
            .unwrap_or_else(|| if problem.is_table() { "ERR unknown error" } else { "nil" }.into());
        format!("{code}{text} script: {name}, on {chunk}:{}.", self.run.error_line.get())
    }
}

/// Returns whether the run must end, given an error that the script has raised.
fn must_stop(run: &Run, problem: &Value) -> bool {
    if error_text(problem).is_some_and(|text| text.ends_with("not enough memory")) {
        run.abort(out_of_memory(run));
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
                let source = frame.source().source;
                let is_script = matches!(source.as_deref(), Some(CHUNK_NAME | LIBRARY_CHUNK_NAME));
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

fn out_of_memory(run: &Run) -> String {
    let mebibytes = run.memory_max.get() >> 20;
    format!("ERR the script exceeded the memory limit of {mebibytes} MiB; nothing was written")
}

/// Returns the message of a raised value: a string, a number, `{err = ...}` or a native error.
fn error_text(problem: &Value) -> Option<String> {
    let shortened = |text: &LuaString| {
        let bytes = text.as_bytes();
        String::from_utf8_lossy(&bytes[..bytes.len().min(ERROR_LEN_MAX)]).into_owned()
    };

    match problem {
        Value::String(text) => Some(shortened(text)),
        Value::Integer(_) | Value::Number(_) => problem.to_string().ok(),
        Value::Error(error) => Some(message(error)),
        Value::Table(table) => match table.raw_get("err") {
            Ok(Value::String(text)) => Some(shortened(&text)),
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
