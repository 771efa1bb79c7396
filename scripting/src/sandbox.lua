-- Builds the environment that scripts see. Returns it, and the function that runs a script.
--
-- Stock Lua has no read-only tables. Scripts therefore get empty proxy tables, whose metatables
-- forward reads and reject writes.

local native = ...
local error, pcall, select, type, unpack, xpcall = error, pcall, select, type, unpack, xpcall

-- Lua 5.1 pushes the results of unpack on the C stack, and its range check can overflow.
local UNPACK_MAX = 7999
-- Lua 5.1 matches patterns by unbounded recursion in C, one level for each item of the pattern.
local PATTERN_LEN_MAX = 2000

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
    local proxy = setmetatable({}, { __index = contents, __newindex = reject_write, __metatable = false })
    proxies[proxy] = true
    return proxy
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

for _, name in ipairs({ "find", "match", "gmatch", "gsub" }) do
    local original = string[name]
    string[name] = function(subject, pattern, ...)
        local is_plain = name == "find" and select(2, ...)
        if type(pattern) == "string" and #pattern > PATTERN_LEN_MAX and not is_plain then
            error("pattern too complex", 2)
        end
        return original(subject, pattern, ...)
    end
end
local rep = string.rep
string.rep = function(text, count)
    -- Repeating an empty string would loop in C without ever reaching the memory limit.
    return text == "" and "" or rep(text, count)
end
string.dump, string.gfind = nil, nil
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

-- These two reach the host of the script that is running.
local host_call, host_is_allowed
local protocol

local redis = native.redis

function redis.pcall(...)
    return (host_call(pack(...), protocol))
end

function redis.call(...)
    local reply, failed = host_call(pack(...), protocol)
    if failed then
        error(reply)
    end
    return reply
end

function redis.acl_check_cmd(...)
    return host_is_allowed(pack(...))
end

function redis.setresp(version)
    if version ~= 2 and version ~= 3 then
        error({ err = "ERR RESP version must be 2 or 3." })
    end
    protocol = version
end

function redis.status_reply(text)
    return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    text = text:gsub("^-", "")
    return { err = text:find(" ", 1, true) and text or "ERR " .. text }
end

function redis.replicate_commands()
    return true
end

function redis.set_repl(mode)
    if mode ~= redis.REPL_ALL then
        error({ err = "ERR every write of a script is logged and replicated; only redis.REPL_ALL is supported" })
    end
end

local globals = {
    _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs,
    next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, select = select,
    tonumber = tonumber, tostring = tostring, type = type, unpack = checked_unpack,
    math = read_only(math), string = read_only(string), table = read_only(table),
    redis = read_only(redis), bit = read_only(native.bit), cjson = read_only(native.cjson),
    cmsgpack = read_only(native.cmsgpack), struct = read_only(native.struct),
}

function globals.pcall(...)
    return after_pcall(pcall(...))
end

function globals.xpcall(action, handler)
    return after_xpcall(handler, after_pcall(pcall(action)))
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

return globals._G, function(script, keys, arguments, call, is_allowed)
    globals.KEYS, globals.ARGV = keys, arguments
    host_call, host_is_allowed, protocol = call, is_allowed, 2
    local ok, result = xpcall(script, native.note_error_line)
    globals.KEYS, globals.ARGV = nil, nil
    return ok, result
end
