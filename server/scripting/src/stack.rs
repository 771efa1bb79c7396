//! The parts of a run that use Lua's C API: compiling and calling the script, `redis.call` and the
//! limit hook.
//!
//! They are on the path of every command, where `mlua`'s protected call for each value costs more
//! than most commands do.
//!
//! Lua raises an error with `longjmp`, and any function that allocates can raise one. A frame in
//! this module therefore holds nothing that needs to be dropped while it calls such a function. The
//! buffers belong to the [`Interpreter`](crate::Interpreter), and are reused by every call.

#![expect(unsafe_code, reason = "this module is the boundary to Lua's C API")]

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::NonNull;

use mlua::{Function, Lua, LuaString, Table, Value, ffi, lua_State};
use strandline_redis::memory::Part;
use strandline_redis::resp::{Protocol, Reply, format_double, parse_integer};

use crate::run::{Run, SHORT_LEN_MAX, Stop};
use crate::{Host, OUTPUT_LEN_MAX};

/// The number of instructions between two checks of the limit and of the kill switch. It is small
/// because one instruction can copy a string of many megabytes. The switch is also checked before
/// each call, since a function of Lua's libraries can work for a second.
const CHECK_INTERVAL: c_int = 100;

/// The bytes of source between two such checks. A token can take as long to compile as all earlier
/// ones together, for example in a chain of `or`.
const PIECE_LEN: usize = 128;

/// Buffers that have grown beyond this many bytes are freed after the run.
const KEPT_LEN_MAX: usize = 256 << 10;

/// The bytes by which a run may grow the heap before it is counted.
const UNCOUNTED_GROWTH: usize = 256 << 10;

/// Compiled code is assumed to be this many times as large as its source.
const COMPILED_FACTOR: usize = 32;

/// The memory for a command and its reply.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    /// The arguments. Only the first `len` belong to the current command.
    words: Vec<Vec<u8>>,
    len: usize,
    reply: Vec<u8>,
}

/// Everything that the callbacks need during one run.
struct Context<'a> {
    run: &'a Run,
    host: &'a mut dyn Host,
    buffers: &'a mut Buffers,
}

thread_local! {
    /// The [`Context`] of the script that this thread is running. A hook has no other way to get
    /// it.
    static CONTEXT: Cell<Option<NonNull<()>>> = const { Cell::new(None) };
}

/// Returns the context of the script that is running.
///
/// # Safety
///
/// The caller must be a callback of Lua, and must stop using the reference before any Lua code
/// runs.
unsafe fn context<'a>() -> Option<&'a mut Context<'a>> {
    // SAFETY: `call_script` sets the pointer only while its context is alive and otherwise unused.
    CONTEXT.get().map(|context| unsafe { context.cast().as_mut() })
}

/// Installs the hook, and adds `load` and the functions that reach the host to the libraries.
pub(crate) fn install(lua: &Lua, native: &Table) -> mlua::Result<()> {
    // SAFETY: It follows the rules of the C API, as explained there.
    native.set("load", unsafe { lua.create_c_function(load_string) }?)?;

    let redis: Table = native.get("redis")?;
    let functions: [(_, ffi::lua_CFunction); 3] =
        [("call", call::<true>), ("pcall", call::<false>), ("acl_check_cmd", acl_check_cmd)];
    for (name, function) in functions {
        // SAFETY: These functions follow the rules of the C API, as explained in each.
        redis.set(name, unsafe { lua.create_c_function(function) }?)?;
    }
    // SAFETY: Setting a hook does not touch the stack.
    unsafe {
        lua.exec_raw((), |state| {
            let events = ffi::LUA_MASKCOUNT | ffi::LUA_MASKCALL;
            ffi::lua_sethook(state, Some(check_limits), events, CHECK_INTERVAL);
        })
    }
}

/// The source that the compiler has yet to read.
struct Source<'a> {
    rest: &'a [u8],
    run: &'a Run,
}

/// Gives the compiler the next piece of a [`Source`]. The source ends early if the run must stop.
unsafe extern "C-unwind" fn read_piece(
    _: *mut lua_State,
    source: *mut c_void,
    len: *mut usize,
) -> *const c_char {
    // SAFETY: `load` passes a source that nothing else uses meanwhile, and Lua a valid length.
    let (source, len) = unsafe { (&mut *source.cast::<Source<'_>>(), &mut *len) };
    *len = source.rest.len().min(PIECE_LEN);
    if source.run.spend(*len as u64).is_err() {
        source.rest = &[];
        *len = 0;
    }

    let (piece, rest) = source.rest.split_at(*len);
    source.rest = rest;
    piece.as_ptr().cast()
}

/// Compiles source code, and pushes the function, or `nil` and the compiler's message. Returns the
/// number of these values. It raises an error if the run must stop.
///
/// # Safety
///
/// As for [`push_bytes`], with three free slots.
unsafe fn load(state: *mut lua_State, code: &[u8], name: &CStr, run: &Run) -> c_int {
    // SAFETY: The source outlives `lua_load`, which raises no error. This frame owns nothing.
    unsafe {
        // Lua does not verify bytecode, so the result of `string.dump` must never be loaded.
        if code.starts_with(b"\x1b") {
            ffi::lua_pushnil(state);
            push_bytes(state, b"attempt to load a binary chunk");
            return 2;
        }

        // Lua 5.1's parser does not protect the chunk's name from the collector (CVE-2025-49844).
        ffi::lua_gc(state, ffi::LUA_GCSTOP, 0);
        let mut source = Source { rest: code, run };
        let status = ffi::lua_load(state, read_piece, (&raw mut source).cast(), name.as_ptr());
        ffi::lua_gc(state, ffi::LUA_GCRESTART, 0);

        // The part that was read may be a valid script by itself.
        if run.is_aborted() {
            raise(state, "the script was stopped");
        }
        if status == 0 {
            return 1;
        }
        ffi::lua_pushnil(state);
        ffi::lua_insert(state, -2);
        2
    }
}

/// Compiles source code within the limits of `run`. Each byte counts as an instruction.
pub(crate) fn compile(lua: &Lua, code: &[u8], name: &str, run: &Run) -> mlua::Result<Function> {
    if code.len() > SHORT_LEN_MAX {
        run.cover(Part::Heap, (code.len() * COMPILED_FACTOR).min(run.memory_max.get()))?;
    }

    let name = CString::new(name).map_err(mlua::Error::external)?;
    // SAFETY: The closure runs in a protected call, where Lua guarantees 20 slots. It owns nothing.
    let (function, problem): (Option<Function>, Option<LuaString>) =
        unsafe { lua.exec_raw((), |state| _ = load(state, code, &name, run)) }?;
    function.ok_or_else(|| {
        mlua::Error::runtime(problem.map(|text| text.to_string_lossy()).unwrap_or_default())
    })
}

/// `load(source, name)`, on which `sandbox.lua` builds `loadstring`
unsafe extern "C-unwind" fn load_string(state: *mut lua_State) -> c_int {
    // SAFETY: As in `call`. The stack keeps both strings alive, and Lua ends each with a zero byte.
    unsafe {
        let Some(context) = context() else { raise(state, "no script is running") };
        let mut len = 0;
        let code = ffi::luaL_checklstring(state, 1, &raw mut len);
        let name = CStr::from_ptr(ffi::luaL_checklstring(state, 2, std::ptr::null_mut()));
        load(state, std::slice::from_raw_parts(code.cast(), len), name, context.run)
    }
}

/// Wraps the allocator of `mlua` to reserve memory before the heap grows. The hook would notice
/// that too late, because one instruction can fill the interpreter.
///
/// `mlua` suspends its limit where an allocation must not fail, but cannot while its allocator is
/// wrapped. Such an allocation is smaller than the heap. The limit is therefore at least twice
/// `len_max`.
struct Gate<'a> {
    lua: &'a Lua,
    run: &'a Run,
    /// The size of the heap at the start of the run and now, and the size that is reserved.
    start_len: usize,
    len: Cell<usize>,
    len_max: Cell<usize>,
    /// The main state with its own allocator, while that is wrapped.
    wrapped: Cell<Option<(*mut lua_State, ffi::lua_Alloc, *mut c_void)>>,
}

impl<'a> Gate<'a> {
    /// Reserves the rest of the interpreter instead if that is half full.
    fn new(lua: &'a Lua, run: &'a Run) -> Result<Option<Self>, Stop> {
        let len = lua.used_memory();
        let len_max = len + UNCOUNTED_GROWTH;
        if 2 * len_max > run.memory_max.get() {
            return run.cover(Part::Heap, run.memory_max.get().saturating_sub(len)).map(|()| None);
        }
        Ok(Some(Self {
            lua,
            run,
            start_len: len,
            len: Cell::new(len),
            len_max: Cell::new(len_max),
            wrapped: Cell::new(None),
        }))
    }

    /// Reserves twice the growth so far, or the rest of the interpreter once that is half full.
    fn reserve(&self) {
        let memory_max = self.run.memory_max.get();
        let mut len_max = self.len.get().saturating_mul(2) - self.start_len;
        if len_max > memory_max / 2 {
            len_max = memory_max;
            self.remove();
        }

        if self.run.cover(Part::Heap, len_max - self.start_len).is_ok() {
            return self.len_max.set(len_max);
        }
        // The script continues until the next hook. This call does not touch Lua's stack.
        self.remove();
        let _ = self.lua.set_memory_limit(2 * self.len_max.get());
    }

    /// # Safety
    ///
    /// `state` must be the main state of `self.lua`. The gate must be dropped without being moved.
    unsafe fn install(&self, state: *mut lua_State) {
        let mut data = std::ptr::null_mut();
        // SAFETY: The state is valid, and dropping the gate takes the pointer back.
        unsafe {
            let allocator = ffi::lua_getallocf(state, &raw mut data);
            self.wrapped.set(Some((state, allocator, data)));
            ffi::lua_setallocf(state, allocate, std::ptr::from_ref(self).cast_mut().cast());
        }
    }

    fn remove(&self) {
        if let Some((state, allocator, data)) = self.wrapped.take() {
            // SAFETY: `self.lua` keeps the state alive. All its blocks come from this allocator.
            unsafe { ffi::lua_setallocf(state, allocator, data) };
        }
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        self.remove();
        let _ = self.lua.set_memory_limit(self.run.memory_max.get());
    }
}

/// Lua's allocator while a [`Gate`] is installed.
unsafe extern "C" fn allocate(
    gate: *mut c_void,
    block: *mut c_void,
    old_len: usize,
    new_len: usize,
) -> *mut c_void {
    // SAFETY: Lua has this pointer only while the gate is alive.
    let gate = unsafe { &*gate.cast::<Gate<'_>>() };
    let (_, allocator, data) = gate.wrapped.get().expect("the gate is installed");
    gate.len.update(|len| len.saturating_add(new_len).saturating_sub(old_len));
    if gate.len.get() > gate.len_max.get() {
        gate.reserve();
    }

    // SAFETY: These are Lua's arguments for the allocator that owns the block.
    unsafe { allocator(data, block, old_len, new_len) }
}

/// Calls `runner` with a script and tables of its keys and arguments, and returns its two results.
pub(crate) fn call_script(
    lua: &Lua,
    [runner, script]: [&Function; 2],
    lists: [&[&[u8]]; 2],
    run: &Run,
    host: &mut dyn Host,
    buffers: &mut Buffers,
) -> mlua::Result<(bool, Value)> {
    /// Keeps a panic from leaving a dangling pointer behind.
    struct Restore(Option<NonNull<()>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CONTEXT.set(self.0);
        }
    }

    let gate = Gate::new(lua, run)?;
    let mut context = Context { run, host, buffers };
    let restore = Restore(CONTEXT.replace(Some(NonNull::from(&mut context).cast())));
    // SAFETY: The closure runs in a protected call with the two functions on the stack. It owns
    // nothing, and uses three of the 20 stack slots that Lua guarantees. The gate stays in place.
    let results = unsafe {
        lua.exec_raw((runner, script), |state| {
            if let Some(gate) = &gate {
                gate.install(state);
            }
            for list in lists {
                ffi::lua_createtable(state, c_int::try_from(list.len()).unwrap_or(0), 0);
                for (position, item) in (1..).zip(list) {
                    raise_if_stopped(state, run);
                    push_bytes(state, item);
                    ffi::lua_rawseti(state, -2, position);
                }
            }
            ffi::lua_call(state, 3, 2);
        })
    };
    drop(restore);

    let words = buffers.words.iter().map(|word| word.capacity() + size_of::<Vec<u8>>());
    if words.sum::<usize>() + buffers.reply.capacity() > KEPT_LEN_MAX {
        *buffers = Buffers::default();
    }
    results
}

unsafe extern "C-unwind" fn check_limits(state: *mut lua_State, event: *mut ffi::lua_Debug) {
    // SAFETY: This is a callback with a valid event, and a hook may raise an error.
    unsafe {
        let instructions = if (*event).event == ffi::LUA_HOOKCOUNT { CHECK_INTERVAL } else { 0 };
        if context().is_some_and(|context| context.run.spend(instructions as u64).is_err()) {
            raise(state, "the script was stopped");
        }
    }
}

/// Checks the kill switch in a loop that creates strings. That takes quadratic time if a client has
/// chosen strings with the same hash.
///
/// # Safety
///
/// As for [`push_bytes`].
unsafe fn raise_if_stopped(state: *mut lua_State, run: &Run) {
    if run.spend(0).is_err() {
        // SAFETY: The caller allows the jump.
        unsafe { raise(state, "the script was stopped") }
    }
}

/// `redis.call` and `redis.pcall`, which differ in whether an error reply is raised.
unsafe extern "C-unwind" fn call<const RAISES: bool>(state: *mut lua_State) -> c_int {
    // SAFETY: This is a callback. No Lua code runs in it, because scripts cannot create finalizers.
    // The frame owns nothing.
    unsafe {
        let Some(context) = context() else { raise(state, "no script is running") };
        let parsed = read_command(state, context.run, context.buffers);
        if context.execute(parsed).is_err() {
            raise(state, "the script was stopped");
        }

        // The arguments may have filled the stack.
        ffi::lua_settop(state, 0);
        let reply = &context.buffers.reply[..];
        if push_reply(state, context.run, &mut { reply }).is_none() {
            raise(state, "the command returned an invalid reply");
        }
        if RAISES && reply.starts_with(b"-") {
            ffi::lua_error(state);
        }
        1
    }
}

/// `redis.acl_check_cmd`
unsafe extern "C-unwind" fn acl_check_cmd(state: *mut lua_State) -> c_int {
    // SAFETY: As in `call`.
    unsafe {
        let Some(context) = context() else { raise(state, "no script is running") };
        if let Err(text) = read_command(state, context.run, context.buffers) {
            raise(state, text);
        }

        let Context { run, host, buffers } = context;
        match without_panic(run, || host.is_allowed(&buffers.words[..buffers.len])) {
            Ok(Some(is_allowed)) => ffi::lua_pushboolean(state, is_allowed.into()),
            Ok(None) => raise(state, "Invalid command passed to redis.acl_check_cmd()"),
            Err(Stop) => raise(state, "the script was stopped"),
        }
        1
    }
}

impl Context<'_> {
    /// Leaves the reply to the command, or the reason why it could not be read, in the buffer.
    fn execute(&mut self, parsed: Result<(), &str>) -> Result<(), Stop> {
        // A command can take far longer than an instruction.
        self.run.spend(0)?;

        let Buffers { words, len, reply } = &mut *self.buffers;
        reply.clear();
        let protocol = if self.run.uses_resp3.get() { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut reply = Reply::new(reply, protocol);
        if let Err(text) = parsed {
            reply.error(&format!("ERR {text}"));
            return Ok(());
        }
        without_panic(self.run, || self.host.call(&words[..*len], &mut reply))?
            .map_err(|reason| self.run.abort(reason))
    }
}

/// Calls the host. A panic must not unwind through Lua, so it stops the script and continues later.
fn without_panic<T>(run: &Run, action: impl FnOnce() -> T) -> Result<T, Stop> {
    catch_unwind(AssertUnwindSafe(action)).map_err(|panic| {
        run.panic.replace(Some(panic));
        run.abort("ERR a command panicked".into())
    })
}

/// Copies the arguments of the current call to the buffers. It never raises an error.
///
/// # Safety
///
/// `state` must be that of the current callback.
unsafe fn read_command(
    state: *mut lua_State,
    run: &Run,
    buffers: &mut Buffers,
) -> Result<(), &'static str> {
    // SAFETY: The caller passes a valid state.
    buffers.len = unsafe { ffi::lua_gettop(state) } as usize;
    if buffers.len == 0 {
        return Err("Please specify at least one argument for this redis lib call");
    }
    if buffers.words.len() < buffers.len {
        buffers.words.resize(buffers.len, Vec::new());
    }

    let mut total = 0;
    for (position, word) in (1..).zip(&mut buffers.words[..buffers.len]) {
        // Each buffer would otherwise stay as large as the longest argument that it ever held.
        word.clear();
        word.shrink_to(4096);
        // SAFETY: The position is on the stack, which keeps the string alive while it is copied.
        // Neither function converts the value, so neither allocates.
        unsafe {
            match ffi::lua_type(state, position) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let bytes = ffi::lua_tolstring(state, position, &raw mut len);
                    // One string can be passed many times, and the host copies the words again.
                    run.cover(Part::Buffers, 2 * (total + len))
                        .map_err(|Stop| "the script was stopped")?;
                    word.extend_from_slice(std::slice::from_raw_parts(bytes.cast(), len));
                }
                ffi::LUA_TNUMBER => push_number(word, ffi::lua_tonumber(state, position)),
                _ => return Err("Lua redis lib command arguments must be strings or integers"),
            }
        }
        total += word.len();
        if total > OUTPUT_LEN_MAX {
            return Err("the arguments of the command are too long");
        }
    }
    Ok(())
}

fn push_number(word: &mut Vec<u8>, number: f64) {
    if number.fract() == 0.0 && number.abs() < 1e15 {
        write!(word, "{}", number as i64).expect("a vector takes all bytes");
    } else {
        word.extend_from_slice(format_double(number).as_bytes());
    }
}

/// Pushes the reply at the start of `bytes` as a Lua value, and advances `bytes` past it. Returns
/// `None` if it is invalid.
///
/// # Safety
///
/// `state` must be that of the current callback, whose frames must own nothing.
unsafe fn push_reply(state: *mut lua_State, run: &Run, bytes: &mut &[u8]) -> Option<()> {
    let end = bytes.iter().position(|byte| *byte == b'\r')?;
    let (&kind, line) = bytes[..end].split_first()?;
    *bytes = bytes.get(end + 2..)?;
    let len = || c_int::try_from(parse_integer(line)?).ok().filter(|len| *len >= 0);
    let number = || str::from_utf8(line).ok()?.parse::<f64>().ok();

    // SAFETY: The stack has room for a table, a key and a value, and this frame owns nothing.
    unsafe {
        ffi::luaL_checkstack(state, 4, c"the reply is nested too deeply".as_ptr());
        raise_if_stopped(state, run);
        match kind {
            b'$' | b'*' if line == b"-1" => ffi::lua_pushboolean(state, 0),
            b'_' => ffi::lua_pushnil(state),
            b'#' => ffi::lua_pushboolean(state, (line == b"t").into()),
            b':' => {
                ffi::lua_pushnumber(state, parse_integer(line).map(|n| n as f64).or_else(number)?)
            }
            b',' => {
                ffi::lua_pushnumber(state, number()?);
                wrap(state, c"double");
            }
            b'+' | b'-' => {
                push_bytes(state, line);
                wrap(state, if kind == b'+' { c"ok" } else { c"err" });
            }
            b'$' => push_bytes(state, take_bulk(bytes, len()?)?),
            b'=' => {
                let (format, text) = take_bulk(bytes, len()?)?.split_at_checked(4)?;
                push_bytes(state, &format[..3]);
                wrap(state, c"format");
                push_bytes(state, text);
                ffi::lua_setfield(state, -2, c"string".as_ptr());
                wrap(state, c"verbatim_string");
            }
            b'*' => {
                let len = len()?;
                ffi::lua_createtable(state, len, 0);
                for position in 1..=len {
                    push_reply(state, run, bytes)?;
                    ffi::lua_rawseti(state, -2, position.into());
                }
            }
            b'%' | b'~' => {
                ffi::lua_createtable(state, 0, len()?);
                for _ in 0..len()? {
                    push_reply(state, run, bytes)?;
                    match kind {
                        b'%' => push_reply(state, run, bytes)?,
                        _ => ffi::lua_pushboolean(state, 1),
                    }
                    ffi::lua_rawset(state, -3);
                }
                wrap(state, if kind == b'%' { c"map" } else { c"set" });
            }
            _ => return None,
        }
    }
    Some(())
}

fn take_bulk<'a>(bytes: &mut &'a [u8], len: c_int) -> Option<&'a [u8]> {
    let text = bytes.split_off(..len as usize)?;
    bytes.split_off(..2).map(|_| text)
}

/// Replaces the value on top of the stack with a table that has it as its only field.
///
/// # Safety
///
/// As for [`push_bytes`], and the stack must hold a value.
unsafe fn wrap(state: *mut lua_State, field: &CStr) {
    // SAFETY: The caller has made room for the table.
    unsafe {
        ffi::lua_createtable(state, 0, 1);
        ffi::lua_insert(state, -2);
        ffi::lua_setfield(state, -2, field.as_ptr());
    }
}

/// # Safety
///
/// The stack must have a free slot, and the frames up to the enclosing Lua call must own nothing.
unsafe fn push_bytes(state: *mut lua_State, bytes: &[u8]) {
    // SAFETY: Lua copies the bytes.
    unsafe { ffi::lua_pushlstring(state, bytes.as_ptr().cast(), bytes.len()) };
}

/// # Safety
///
/// As for [`push_bytes`].
unsafe fn raise(state: *mut lua_State, text: &str) -> ! {
    // SAFETY: The caller allows the jump.
    unsafe {
        push_bytes(state, text.as_bytes());
        ffi::lua_error(state)
    }
}
