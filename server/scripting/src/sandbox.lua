-- Builds the environment that scripts see. Returns it, the function that runs a script, and the
-- parts that functions.lua builds on.
--
-- Stock Lua has no read-only tables. Scripts therefore get empty proxy tables, whose metatables
-- forward reads and reject writes.

local native = ...
local error, pcall, select, type, unpack, xpcall = error, pcall, select, type, unpack, xpcall

-- Lua 5.1 pushes the results of unpack on the C stack, and its range check can overflow.
local UNPACK_MAX = 7999

-- A table within the memory limit has fewer elements. A sparse one can still report such a length.
local LIST_LEN_MAX = 2 ^ 24

local proxies = {}

-- Lua 5.1 casts positions to a C int, so larger ones would wrap around after they were checked.
local function is_int(number)
    return number > -2 ^ 31 and number < 2 ^ 31
end

local function reject_write()
    error("Attempt to modify a readonly table", 2)
end

local function read_only(contents)
    local lookup = { __index = contents, __newindex = reject_write, __metatable = false }
    local proxy = setmetatable({}, lookup)
    proxies[proxy] = true
    return proxy, lookup
end

local function pack(...)
    return { n = select("#", ...), ... }
end

-- A script must not catch the error that stops it. Like Redis, pcall returns the text of an error
-- reply and not its table.
local function after_pcall(ok, ...)
    if ok then
        return true, ...
    end
    local problem = ...
    if native.must_stop(problem) then
        error(problem, 0)
    end
    return false, native.error_text(problem) or problem
end

local function after_xpcall(handler, ok, ...)
    if ok then
        return true, ...
    end
    -- The real xpcall can run its handler with the instruction limit disabled.
    return false, (handler((...)))
end

local function checked_unpack(list, first, last)
    first, last = tonumber(first or 1), tonumber(last or #list)
    if not (is_int(first) and is_int(last) and last - first < UNPACK_MAX) then
        error("too many results to unpack", 2)
    end
    -- The arguments share the stack with the results, so passing fewer leaves room for all of them.
    if first == 1 and type(list) == "table" and last == #list then
        return unpack(list)
    end
    return unpack(list, first, last)
end

-- Lua's own pattern functions cannot be stopped, so they are replaced.
local next_match, replace = native.pattern.next_match, native.pattern.replace
local concat, sub = table.concat, string.sub
string.find, string.match = native.pattern.find, native.pattern.match

function string.gmatch(subject, pattern)
    local from = 0
    local function advance(first, last, ...)
        if first then
            from = last > first and last or last + 1
            return ...
        end
    end
    return function()
        return advance(next_match(subject, pattern, from, false, false))
    end
end

-- A replacement that runs the script's code is called from here, so that its errors pass unchanged.
function string.gsub(subject, pattern, replacement, limit)
    local kind = type(replacement)
    if kind ~= "function" and kind ~= "table" then
        return replace(subject, pattern, replacement, limit)
    end

    local parts, count, copied, from = {}, 0, 0, 0
    local function add(first, last, ...)
        if not first then
            return false
        end
        local value
        if kind == "table" then
            value = replacement[(...)]
        else
            value = replacement(...)
        end
        if value then
            if type(value) ~= "string" and type(value) ~= "number" then
                error("invalid replacement value (a " .. type(value) .. ")", 3)
            end
            parts[#parts + 1] = sub(subject, copied + 1, first)
            parts[#parts + 1] = value
            copied = last
        end
        count, from = count + 1, last > first and last or last + 1
        return sub(pattern, 1, 1) ~= "^"
    end

    limit = tonumber(limit) or math.huge
    while count + 1 <= limit and add(next_match(subject, pattern, from, true, kind == "table")) do
    end
    parts[#parts + 1] = sub(subject, copied + 1)
    return concat(parts), count
end

math.random, math.randomseed = native.random.random, native.random.randomseed

local rep = string.rep
string.rep = function(text, count)
    -- Repeating an empty string would loop in C without ever reaching the memory limit.
    return text == "" and "" or rep(text, count)
end
string.gfind = string.gmatch
getmetatable("").__metatable = false

-- Lua moves every element after the position in one C loop, even if they are all nil.
for name, arguments_with_position in pairs({ insert = 2, remove = 1 }) do
    local original = table[name]
    table[name] = function(list, ...)
        if proxies[list] then
            error("Attempt to modify a readonly table", 2)
        end
        if select("#", ...) >= arguments_with_position and type(list) == "table" then
            local position = tonumber((...)) or 0
            if not is_int(position) or position < 0 and name == "insert" or #list > LIST_LEN_MAX then
                error("bad argument #2 to '" .. name .. "' (position out of bounds)", 2)
            end
        end
        return original(list, ...)
    end
end

-- The limits are checked only between Lua instructions, so these loops must run some in each round.
local sort = table.sort

local function is_less(one, other)
    return one < other
end

function table.sort(list, order)
    sort(list, order and function(one, other) return (order(one, other)) end or is_less)
end

for name, original in pairs({ foreach = table.foreach, foreachi = table.foreachi }) do
    table[name] = function(list, action)
        return original(list, function(key, value) return (action(key, value)) end)
    end
end

-- Native functions with many arguments or results take and return them as one table.
local function variadic(call)
    return function(...)
        local results = call(pack(...))
        return checked_unpack(results, 1, results.n)
    end
end
native.cmsgpack.pack = variadic(native.cmsgpack.pack)
native.cmsgpack.unpack = variadic(native.cmsgpack.unpack)
local unpack_limit = variadic(native.cmsgpack.unpack_limit)
native.cmsgpack.unpack_limit = unpack_limit
native.cmsgpack.unpack_one = function(bytes, offset) return unpack_limit(bytes, 1, offset) end
native.struct.pack = variadic(native.struct.pack)
native.struct.unpack = variadic(native.struct.unpack)

local redis = native.redis

-- These two do nothing outside Redis's debugger.
function redis.debug() end

function redis.breakpoint()
    return false
end

function redis.status_reply(text)
    return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    text = sub(text, 1, 1) == "-" and sub(text, 2) or text
    return { err = text:find(" ", 1, true) and text or "ERR " .. text }
end

function redis.replicate_commands()
    return true
end

-- Scripts use this to save the cost of replicating temporary keys. Every write is replicated anyway,
-- because replicas must not differ.
function redis.set_repl(...)
    if select("#", ...) ~= 1 then
        error({ err = "ERR redis.set_repl() requires two arguments." })
    end
    local mode = tonumber((...)) or 0
    if mode < redis.REPL_NONE or mode > redis.REPL_ALL then
        error({ err = "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE." })
    end
end

function native.cjson.new()
    local copy = {}
    for name, value in pairs(native.cjson) do
        copy[name] = value
    end
    return copy
end

-- A coroutine inherits the hook that checks the limits, but must not hide the error that it raises.
local resume = coroutine.resume
function coroutine.resume(...)
    return after_pcall(resume(...))
end

local globals = {
    assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs,
    next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, select = select,
    tonumber = tonumber, tostring = tostring, type = type, unpack = checked_unpack,
    math = read_only(math), string = read_only(string), table = read_only(table),
    redis = read_only(redis), bit = read_only(native.bit), cjson = read_only(native.cjson),
    cmsgpack = read_only(native.cmsgpack), struct = read_only(native.struct), os = read_only(native.os),
    coroutine = read_only(coroutine), gcinfo = gcinfo, _VERSION = _VERSION,
}

-- This is Valkey's name for it.
globals.server = globals.redis

function globals.pcall(...)
    return after_pcall(pcall(...))
end

function globals.xpcall(action, handler)
    return after_xpcall(handler, after_pcall(pcall(action)))
end

-- The settings of the collector would outlast the script, so they are ignored.
function globals.collectgarbage(option, ...)
    if option == "stop" or option == "restart" or option == "setpause" or option == "setstepmul" then
        return 0
    end
    return collectgarbage(option, ...)
end

function globals.loadstring(text, name)
    text, name = concat({ text }), name and concat({ name })
    local chunk, problem = native.load(text, name or text)
    if not chunk then
        return nil, problem
    end
    return setfenv(chunk, globals._G)
end

function globals.load(read, name)
    local parts = {}
    for part in read do
        if part == "" then
            break
        end
        parts[#parts + 1] = part
    end
    return globals.loadstring(concat(parts), name or "=(load)")
end

for name, original in pairs({ rawset = rawset, setmetatable = setmetatable }) do
    globals[name] = function(target, ...)
        if proxies[target] then
            error("Attempt to modify a readonly table", 2)
        end
        return original(target, ...)
    end
end

setmetatable(globals, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})
globals._G = read_only(globals)

local function run_script(script, keys, arguments)
    globals.KEYS, globals.ARGV = keys, arguments
    local ok, result = xpcall(script, native.note_error_line)
    globals.KEYS, globals.ARGV = nil, nil
    return ok, result
end

return globals._G, run_script, globals, read_only
