-- Applies random patterns to random strings, and returns seven lines for each pair.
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
return table.concat(lines, '\n')
