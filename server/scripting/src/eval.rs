//! `EVAL`, `FCALL`, `SCRIPT` and `FUNCTION`: the script cache, and the link to the executor.
//!
//! A script runs once, in the executor of its group's leader. Each thread that runs or compiles
//! scripts has an interpreter of its own.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::ThreadId;
use std::time::Instant;

use strandline_disk::sync::lock;
use strandline_engine::Read;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::commands::{Command, functions};
use strandline_redis::error::{CommandError, Failure, Result, refuse, refuse_if};
use strandline_redis::executor::Calls;
use strandline_redis::memory::Meter;
use strandline_redis::resp::{Args, Reply, parse_integer};
use strandline_redis::state::kill_switch::{Cause, KillSwitch};

use crate::cache::Cache;
use crate::memory::Pool;
use crate::{Error, Host, Interpreter, Script};

/// The reply to `EVALSHA` with a digest that is not in the cache.
pub const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

const CACHE_FULL: &str = "OOM the script cache has no room for this script; remove the loaded \
     scripts with SCRIPT FLUSH, or raise maxmemory-clients";

const SCRIPT_HELP: [&str; 5] = [
    "SCRIPT <subcommand> [<arg> ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]: say which scripts are in the cache.",
    "FLUSH [ASYNC|SYNC]: empty the cache.",
    "KILL: stop the scripts that are running, and discard their writes.",
    "LOAD <script>: compile a script and add it to the cache.",
];

const FUNCTION_HELP: [&str; 9] = [
    "FUNCTION <subcommand> [<arg> ...]. Subcommands are:",
    "DELETE <library>: delete a library with its functions.",
    "DUMP: return a payload with all libraries.",
    "FLUSH [ASYNC|SYNC]: delete all libraries.",
    "KILL: stop the functions that are running, and discard their writes.",
    "LIST [LIBRARYNAME <pattern>] [WITHCODE]: describe the libraries.",
    "LOAD [REPLACE] <code>: add a library, whose code starts with '#!lua name=<library>'.",
    "RESTORE <payload> [APPEND|FLUSH|REPLACE]: add the libraries of a payload of DUMP.",
    "STATS: show the function that is running, and count the libraries.",
];

const WRITE_FLAG: &str = "ERR Can not execute a script with write flag using *_ro command.";

thread_local! {
    static INTERPRETER: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
}

fn error(text: impl Into<CommandError>) -> Failure {
    Failure::Refused(text.into())
}

fn failure_of(failed: Error) -> Failure {
    match failed {
        Error::Aborted(text) => CommandError::Aborted(text).into(),
        other => error(other.to_string()),
    }
}

/// An event in the cache that the other nodes of a cluster should hear of.
#[derive(Clone, Copy, Debug)]
pub enum CacheChange<'a> {
    /// A script that another node may lack.
    Added {
        /// When it was added, in Unix microseconds.
        time_us: u64,
        /// Its source.
        source: &'a [u8],
        /// Whether `SCRIPT LOAD` has added it, so that it must not be evicted.
        is_loaded: bool,
    },
    /// A script that does not compile.
    Invalid {
        /// Its digest.
        sha: &'a str,
    },
}

struct Observer(Box<dyn Fn(CacheChange<'_>) + Send + Sync>);

impl std::fmt::Debug for Observer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Observer").finish_non_exhaustive()
    }
}

/// The scripts of one node.
#[derive(Debug, Default)]
pub struct Scripts {
    cache: Mutex<Cache>,
    observer: OnceLock<Observer>,
    memory: Arc<Pool>,
    /// The scripts that are running or being compiled, by thread.
    running: Mutex<HashMap<ThreadId, Progress>>,
}

/// A script or function that is running.
#[derive(Debug)]
struct Progress {
    switch: KillSwitch,
    began: Instant,
    /// For a function, its `FCALL`.
    call: Option<OwnedArgs>,
}

impl Scripts {
    /// Returns the number of scripts in the cache.
    pub fn cached_count(&self) -> usize {
        lock(&self.cache).count()
    }

    /// Returns the bytes that the cache holds.
    pub fn cached_len(&self) -> usize {
        lock(&self.cache).held_len()
    }

    /// Returns the bytes of the scripts of `SCRIPT LOAD`, and the size at which it refuses more.
    pub fn loaded_len(&self) -> (usize, usize) {
        lock(&self.cache).loaded_len()
    }

    /// Limits the cache to `len` bytes, if that is less than its own limit.
    pub fn limit_cache(&self, len: usize) {
        lock(&self.cache).set_len_max(len);
    }

    /// Limits each interpreter to `len` bytes, and the idle ones to half of that together.
    pub fn limit_heap(&self, len: usize) {
        self.memory.set_len_max(len);
    }

    /// Returns whether the script with this digest is in the cache.
    pub fn contains(&self, sha: &[u8]) -> bool {
        lock(&self.cache).get(sha).is_some()
    }

    /// Like [`contains`](Self::contains). If `is_loaded`, the script must be safe from eviction.
    pub fn has(&self, sha: &[u8], is_loaded: bool) -> bool {
        lock(&self.cache).has(sha, is_loaded)
    }

    /// Returns the source of the script with this digest.
    pub fn source(&self, sha: &[u8]) -> Option<Vec<u8>> {
        self.dated_source(sha).map(|(_, source, _)| source)
    }

    /// Like [`source`](Self::source), with the time of the script and whether it is loaded.
    pub fn dated_source(&self, sha: &[u8]) -> Option<(u64, Vec<u8>, bool)> {
        let cache = lock(&self.cache);
        cache.get(sha).map(|found| (found.time_us, found.script.source().to_vec(), found.is_loaded))
    }

    /// Returns the digest of each script in the cache, and whether it is loaded.
    pub fn digests(&self) -> Vec<(Vec<u8>, bool)> {
        lock(&self.cache).digests()
    }

    /// Returns whether the cache has lost a script for lack of room since it was flushed.
    pub fn has_evicted(&self) -> bool {
        lock(&self.cache).has_evicted()
    }

    /// Returns the time of the last flush in Unix microseconds, or 0.
    pub fn flushed_us(&self) -> u64 {
        lock(&self.cache).flushed_us()
    }

    /// Applies the flush of another node: removes and refuses the scripts up to that time.
    pub fn flush_until(&self, time_us: u64) {
        lock(&self.cache).flush_until(time_us);
    }

    /// Adds a script that another node has added at `time_us`, unless it has been flushed since.
    pub fn adopt(&self, source: &[u8], time_us: u64, is_loaded: bool) {
        if let Ok(script) = Script::parse(source) {
            lock(&self.cache).insert_at(&script, time_us, is_loaded);
        }
    }

    /// Removes a script that another node has found to be invalid.
    pub fn discard(&self, sha: &[u8]) {
        lock(&self.cache).remove(sha);
    }

    /// Calls `observer` for each [`CacheChange`]. Only the first observer is kept.
    pub fn on_change(&self, observer: impl Fn(CacheChange<'_>) + Send + Sync + 'static) {
        self.observer.get_or_init(|| Observer(Box::new(observer)));
    }

    fn report(&self, change: CacheChange<'_>) {
        if let Some(observer) = self.observer.get() {
            (observer.0)(change);
        }
    }

    /// Like [`source`](Self::source), for a script that a leader lacks. It is reported as added, so
    /// that the leader gets it for later calls.
    pub fn source_for_leader(&self, sha: &[u8]) -> Option<Vec<u8>> {
        let (time_us, source, is_loaded) = self.dated_source(sha)?;
        self.report(CacheChange::Added { time_us, source: &source, is_loaded });
        Some(source)
    }

    fn keep(&self, script: &Script, is_loaded: bool) -> Result {
        let mut cache = lock(&self.cache);
        refuse_if(is_loaded && !cache.may_load(script), CACHE_FULL)?;
        let added_us = cache.insert(script, is_loaded);
        drop(cache);

        if let Some(time_us) = added_us {
            self.report(CacheChange::Added { time_us, source: script.source(), is_loaded });
        }
        Ok(())
    }

    /// Adds a script that is about to be sent to the executor to the cache. Only the executor
    /// compiles it, because that can take long.
    pub fn remember(&self, source: &[u8]) {
        // Running the script reports the error.
        if let Ok(script) = Script::parse(source) {
            self.keep(&script, false).expect("only a loaded script is refused");
        }
    }

    /// Like [`remember`](Self::remember), for `SCRIPT LOAD` in a transaction.
    ///
    /// # Errors
    ///
    /// If loaded scripts fill the cache.
    pub fn remember_as_loaded(&self, source: &[u8]) -> Result {
        Script::parse(source).map_or(Ok(()), |script| self.keep(&script, true))
    }

    /// Compiles a script, and removes it from the cache if it is invalid.
    fn compile(&self, script: &Script, switch: &KillSwitch, meter: Option<Arc<Meter>>) -> Result {
        self.with_interpreter(switch.clone(), meter, None, |interpreter| {
            let checked = interpreter.check(script);
            // A lack of memory says nothing about the script, which another client may have loaded.
            if matches!(&checked, Err(Error::Invalid(text)) if !text.ends_with("not enough memory"))
            {
                self.discard(script.sha().as_bytes());
                self.report(CacheChange::Invalid { sha: script.sha() });
            }
            checked.map_err(failure_of)
        })
    }

    /// Compiles a script, adds it to the cache and returns its digest.
    ///
    /// # Errors
    ///
    /// If the script is invalid, the cache or `meter` has no room for it, or `switch` or
    /// `SCRIPT KILL` has stopped the compiler.
    pub fn load(
        &self,
        source: &[u8],
        switch: &KillSwitch,
        meter: Option<Arc<Meter>>,
    ) -> Result<String> {
        let script = Script::parse(source).map_err(failure_of)?;
        refuse_if(!lock(&self.cache).may_load(&script), CACHE_FULL)?;

        self.compile(&script, switch, meter)?;
        self.keep(&script, true)?;
        Ok(script.sha().to_owned())
    }

    /// Runs `action` with this thread's interpreter, which `switch` and `SCRIPT KILL` can stop.
    /// After a panic, the next call gets a new interpreter.
    fn with_interpreter<T>(
        &self,
        switch: KillSwitch,
        meter: Option<Arc<Meter>>,
        call: Option<OwnedArgs>,
        action: impl FnOnce(&mut Interpreter) -> Result<T>,
    ) -> Result<T> {
        let existing = INTERPRETER.take().map_or_else(Interpreter::new, Ok);
        let mut interpreter = existing.map_err(|failed| error(failed.to_string()))?;
        interpreter.set_kill_switch(switch.clone());
        // The reservation of `meter` must last until the heap has been collected.
        interpreter.join(&self.memory, meter.clone());

        let _running = Running::new(self, switch, call);
        let result = action(&mut interpreter);
        INTERPRETER.set(interpreter.into_idle());
        result
    }

    /// `EVAL script numkeys [key ...] [argument ...]`, `FCALL`, their variants, `FUNCTION`, and
    /// `SCRIPT LOAD` in a transaction.
    ///
    /// # Errors
    ///
    /// The error that the script has raised, or [`CommandError::Aborted`] if it was stopped.
    pub fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let switch = calls.kill_switch();
        let compile = |source| -> Result<Script> {
            let script = Script::parse(source).map_err(failure_of)?;
            self.compile(&script, &switch, calls.meter()).map(|()| script)
        };
        match command.name {
            // The node of the client has added it to its cache.
            "script" => {
                refuse_if(!command.loads_script(args), CommandError::Syntax)?;
                reply.bulk(compile(args.at(2))?.sha().as_bytes());
                return Ok(());
            }
            "function" => return self.change_functions(calls, args, reply),
            "fcall" | "fcall_ro" => return self.call_function(calls, command, args, reply),
            _ => {}
        }
        let key_count = count_keys(args)?;
        let script = if command.names_script() {
            lock(&self.cache).get(args.at(1)).ok_or_else(|| error(NO_SCRIPT))?.script.clone()
        } else {
            // The node of the client has added it. Doing that here could undo a later flush.
            compile(args.at(1))?
        };
        if let Some(text) = calls.write_refusal()
            && script.declares_writes()
        {
            return refuse(text);
        }
        calls.is_read_only = !command.may_write() || script.is_read_only();

        let values: Vec<&[u8]> = args.from(3).collect();
        let (keys, arguments) = values.split_at(key_count);
        let mut host = Commands { calls, failure: None };
        self.with_interpreter(switch, host.calls.meter(), None, |interpreter| {
            let outcome = interpreter.run(&script, keys, arguments, &mut host, reply);
            outcome.map_err(|failed| host.explain(failed))
        })
    }

    /// `FCALL function numkeys [key ...] [argument ...]` and `FCALL_RO`
    fn call_function(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let function = functions::find(calls.rows(), args.at(1))?;
        let function = function.ok_or_else(|| error("ERR Function not found"))?;
        parse_integer(args.at(2)).ok_or_else(|| error("ERR Bad number of keys provided"))?;
        let key_count = count_keys(args)?;

        calls.is_read_only = function.flags.iter().any(|flag| flag == "no-writes");
        let refusal = if command.may_write() { calls.write_refusal() } else { Some(WRITE_FLAG) };
        if let Some(text) = refusal
            && !calls.is_read_only
        {
            return refuse(text);
        }

        let values: Vec<&[u8]> = args.from(3).collect();
        let lists = values.split_at(key_count).into();
        let switch = calls.kill_switch();
        let mut host = Commands { calls, failure: None };
        self.with_interpreter(
            switch,
            host.calls.meter(),
            Some(OwnedArgs::new(args.from(0))),
            |interpreter| {
                if !interpreter.has_function(&function) {
                    let code = functions::code(host.calls.rows(), &function.library)?;
                    interpreter.load_library(&code).map_err(|failed| host.explain(failed))?;
                }
                let outcome = interpreter.call_function(&function, lists, &mut host, reply);
                outcome.map_err(|failed| host.explain(failed))
            },
        )
    }

    /// `FUNCTION subcommand ...` in the executor.
    fn change_functions(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        if !functions::needs_executor(args) {
            return self.manage_functions(Some(calls.rows()), args, reply);
        }
        self.with_interpreter(calls.kill_switch(), calls.meter(), None, |interpreter| {
            let mut compile = |code: &[u8]| interpreter.load_library(code).map_err(failure_of);
            calls.manage_functions(args, &mut compile, reply)
        })
    }

    /// The subcommands of `FUNCTION` that do not need the executor. `rows` has the libraries.
    ///
    /// # Errors
    ///
    /// The reply for the client.
    pub fn manage_functions(
        &self,
        rows: Option<&dyn Read>,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        match (&args.at(1).to_ascii_lowercase()[..], args.len()) {
            (b"kill", 2) => self.kill().map(|()| reply.ok())?,
            (b"stats", 2) => self.write_stats(rows, reply)?,
            (b"help", 2) => help(reply, &FUNCTION_HELP),
            (b"kill" | b"stats" | b"help", _) => return Err(subcommand_arity(args).into()),
            _ => return Err(unknown_subcommand(args).into()),
        }
        Ok(())
    }

    /// Returns whether a function is running on this node.
    pub fn is_running_function(&self) -> bool {
        lock(&self.running).values().any(|progress| progress.call.is_some())
    }

    /// Writes this node's reply to `FUNCTION STATS`. `rows` has the libraries.
    ///
    /// # Errors
    ///
    /// If the libraries cannot be read.
    pub fn write_stats(&self, rows: Option<&dyn Read>, reply: &mut Reply<'_>) -> Result {
        let libraries = rows.map(functions::libraries).transpose()?.unwrap_or_default();
        reply.map(2);
        reply.field("running_script");
        match lock(&self.running).values().find_map(|one| Some((one.call.as_ref()?, one.began))) {
            Some((call, began)) => {
                let call = call.args();
                reply.map(3);
                reply.field("name").bulk(call.at(1));
                reply.field("command").bulks(call.from(0));
                reply.field("duration_ms").unsigned(began.elapsed().as_millis() as u64);
            }
            None => reply.null(),
        }

        reply.field("engines").map(1);
        reply.field("LUA").map(2);
        reply.field("libraries_count").count(libraries.len());
        reply.field("functions_count").count(libraries.values().map(Vec::len).sum());
        Ok(())
    }

    /// Stops the scripts and functions that are running on this node.
    ///
    /// # Errors
    ///
    /// If there are none.
    pub fn kill(&self) -> Result {
        let running = lock(&self.running);
        for progress in running.values() {
            progress.switch.stop_current(Cause::Killed);
        }
        Ok(refuse_if(running.is_empty(), "NOTBUSY No scripts in execution right now.")?)
    }

    /// `SCRIPT subcommand ...`
    ///
    /// # Errors
    ///
    /// The reply for the client.
    pub fn manage(&self, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        let name = args.at(1);
        let name = String::from_utf8_lossy(&name[..name.len().min(128)]).to_lowercase();

        match (name.as_str(), args.len()) {
            ("load", 3) => {
                reply.bulk(self.load(args.at(2), &KillSwitch::default(), None)?.as_bytes())
            }
            ("exists", 3..) => {
                reply.array(args.len() - 2);
                for sha in args.from(2) {
                    reply.integer(self.contains(sha).into());
                }
            }
            ("flush", len) => {
                if len > 3 || len == 3 && !args.is(2, "sync") && !args.is(2, "async") {
                    return refuse("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
                }
                lock(&self.cache).flush();
                reply.ok();
            }
            ("kill", 2) => self.kill().map(|()| reply.ok())?,
            ("help", 2) => help(reply, &SCRIPT_HELP),
            ("load" | "exists" | "kill" | "help", _) => {
                return refuse(CommandError::Arity(format!("script|{name}")));
            }
            ("debug", _) => return refuse("ERR the Lua debugger is not supported"),
            _ => return refuse(format!("ERR unknown subcommand '{name}'. Try SCRIPT HELP.")),
        }
        Ok(())
    }
}

fn count_keys(args: Args<'_>) -> Result<usize> {
    let count = parse_integer(args.at(2)).ok_or(CommandError::NotInteger)?;
    match usize::try_from(count) {
        Ok(count) if count <= args.len() - 3 => Ok(count),
        Ok(_) => refuse("ERR Number of keys can't be greater than number of args"),
        Err(_) => refuse("ERR Number of keys can't be negative"),
    }
}

/// Lets `SCRIPT KILL` and `FUNCTION KILL` reach this thread's script until it is dropped.
struct Running<'a>(&'a Scripts);

impl<'a> Running<'a> {
    fn new(scripts: &'a Scripts, switch: KillSwitch, call: Option<OwnedArgs>) -> Self {
        let progress = Progress { switch, began: Instant::now(), call };
        lock(&scripts.running).insert(std::thread::current().id(), progress);
        Self(scripts)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        lock(&self.0.running).remove(&std::thread::current().id());
    }
}

/// Passes the commands of a script to the executor.
struct Commands<'s, 'r, 'a, 'c> {
    calls: &'s mut Calls<'r, 'a, 'c>,
    /// The reason why a command aborted the script.
    failure: Option<Failure>,
}

impl Commands<'_, '_, '_, '_> {
    /// Returns the failure of a run that has ended with `failed`.
    fn explain(&mut self, failed: Error) -> Failure {
        let cause = self.failure.take().filter(|_| matches!(failed, Error::Aborted(_)));
        cause.unwrap_or_else(|| failure_of(failed))
    }
}

impl Host for Commands<'_, '_, '_, '_> {
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String> {
        let args = OwnedArgs::new(command.iter().map(Vec::as_slice));
        self.calls.call(args.args(), reply).map_err(|failure| {
            self.failure = Some(failure);
            "ERR a command aborted the script".to_owned()
        })
    }

    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool> {
        self.calls.is_allowed(OwnedArgs::new(command.iter().map(Vec::as_slice)).args())
    }

    fn note_returned_error(&mut self, text: &str) {
        self.calls.count_returned_error(text);
    }
}
