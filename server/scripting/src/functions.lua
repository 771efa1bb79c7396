-- Builds the environment of function libraries. Returns it, the function that loads a library, and
-- the function that calls one of its callbacks.
--
-- As in Redis, the code of a library can only register functions and log while it is loaded. The
-- same environment leads to the globals of scripts when a callback runs.

local globals, read_only, note_error_line = ...
local error, select, type, xpcall = error, select, type, xpcall

local FLAGS = {
    ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true,
    ["allow-cross-slot-keys"] = true,
}

-- The functions of the library that is being loaded, by name.
local registered

local function require_that(condition, text)
    if not condition then
        error({ err = "ERR " .. text })
    end
end

local function read_flags(list)
    require_that(type(list) == "table",
        "flags argument to redis.register_function must be a table representing function flags")
    local flags = {}
    for _, flag in ipairs(list) do
        require_that(type(flag) == "string" and FLAGS[flag:lower()], "unknown flag given")
        flags[flag:lower()] = true
    end
    return flags
end

local NAMED_TYPES = { function_name = "string", description = "string", callback = "function" }

local function read_named(arguments)
    require_that(type(arguments) == "table", "calling redis.register_function with a single argument is only " ..
        "applicable to Lua table (representing named arguments).")
    local fields = { flags = {} }
    for key, value in pairs(arguments) do
        require_that(type(key) == "string", "named argument key given to redis.register_function is not a string")
        key = key:lower()
        if key == "flags" then
            fields.flags = read_flags(value)
        else
            local wanted = NAMED_TYPES[key]
            require_that(wanted, "unknown argument given to redis.register_function")
            require_that(type(value) == wanted,
                key .. " argument given to redis.register_function must be a " .. wanted)
            fields[key] = value
        end
    end
    require_that(fields.function_name, "redis.register_function must get a function name argument")
    require_that(fields.callback, "redis.register_function must get a callback argument")
    return fields
end

local function read_positional(name, callback)
    require_that(type(name) == "string", "first argument to redis.register_function must be a string")
    require_that(type(callback) == "function", "second argument to redis.register_function must be a function")
    return { function_name = name, callback = callback, flags = {} }
end

local function register_function(...)
    require_that(registered, "redis.register_function can only be called on FUNCTION LOAD command")
    local count = select("#", ...)
    require_that(count == 1 or count == 2, "wrong number of arguments to redis.register_function")

    local fields = (count == 1 and read_named or read_positional)(...)
    local name = fields.function_name
    require_that(name ~= "" and not name:find("[^%w_]"), "Library names can only contain letters, numbers, or " ..
        "underscores(_) and must be at least one character long")
    require_that(not registered[name], "Function already exists in the library")
    registered[name] = fields
end

local redis = { register_function = register_function }
for _, name in ipairs({ "log", "LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING", "REDIS_VERSION",
    "REDIS_VERSION_NUM" }) do
    redis[name] = globals.redis[name]
end
redis = read_only(setmetatable(redis, getmetatable(globals)))

local while_loading = setmetatable({ redis = redis, server = redis }, getmetatable(globals))
local environment, lookup = read_only(globals)

local function load_library(chunk)
    local functions = {}
    registered, lookup.__index = functions, while_loading
    local ok, problem = xpcall(chunk, note_error_line)
    registered, lookup.__index = nil, globals
    if ok then
        return true, functions
    end
    return false, problem
end

local function call_function(callback, keys, arguments)
    -- A load or a script that was stopped may not have reached its end.
    registered, lookup.__index, globals.KEYS, globals.ARGV = nil, globals, nil, nil
    return xpcall(function() return (callback(keys, arguments)) end, note_error_line)
end

return environment, load_library, call_function
