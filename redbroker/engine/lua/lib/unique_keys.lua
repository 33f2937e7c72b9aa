-- unique_keys: lets the jobs of several functions have the same unique key, unless it begins with "shared:".
--
-- The first job has the key itself in `unique` and `delayed`, where every release looks for it. While it is unfinished,
-- a job of another function is stored under its function's *own key*, "<key>\31<function>". Callers know only the key.
--
-- The entry " functions" of `unique` is "- -1 <function> <function> … ". It names all that have had an own key, so that
-- the jobs of a key can be found. With -1 in the place of an offset, it is never deleted as a free key.
--
-- USES     delayed
local OWN_KEY_SEPARATOR, FUNCTIONS_ENTRY = '\31', ' functions'

-- Returns the name of the function that the job in a batch of its own calls, or nil.
local function read_function(batch)
  local CALL_START = '^{%s*"function":%s*"([^"%s]+)",%s*"arguments"'
  local CALL_START_BYTES = 1000
  local value_at = batch and locate_value(batch)
  return value_at and string.match(string.sub(batch, value_at, value_at + CALL_START_BYTES), CALL_START)
end

-- Returns the batch of a record that waits (offset -1) or is in the log; nothing if only a bucket has it.
local function load_owner_batch(delayed_batches, log, epochs, id, offset)
  if offset == '-1' then return redis.call('HGET', delayed_batches, id) end
  local epoch = redis.call('ZREVRANGEBYSCORE', epochs, offset, '-inf', 'LIMIT', 0, 1)[1] or '0'
  local entry_id = epoch .. '-' .. offset
  local entry = redis.call('XRANGE', log, entry_id, entry_id)[1]
  return entry and entry[2][2]
end

-- Adds a function to the entry " functions". Any sender can invent names, so only the latest ones stay.
local function note_function(unique, name)
  local HEAD, NAMES_BYTES_MAX = '- -1', 262144
  local names = string.sub(redis.call('HGET', unique, FUNCTIONS_ENTRY) or HEAD .. ' ', #HEAD + 1)
  if string.find(names, ' ' .. name .. ' ', 1, true) then return end
  local latest_names = string.match(string.sub(names .. name .. ' ', -NAMES_BYTES_MAX), ' .*')
  redis.call('HSET', unique, FUNCTIONS_ENTRY, HEAD .. latest_names)
end

-- Returns the key under which the job in `batch` is stored, or under which its duplicate is.
-- `find_owner(key)` returns the id and the offset of the unfinished record with a key, and `load_batch` takes these.
local function choose_unique_key(unique, key, batch, find_owner, load_batch)
  local name = not string.find(key, '^shared:') and read_function(batch)
  if not name then return key end
  local own_key = key .. OWN_KEY_SEPARATOR .. name
  if find_owner(own_key) then return own_key end
  local owner_id, offset = find_owner(key)
  if not owner_id or read_function(load_batch(owner_id, offset)) == name then return key end
  note_function(unique, name)
  return own_key
end

-- Returns the own key that the record `id` has in the place of `key`, or else `key`.
local function find_stored_key(unique, key, id)
  local entry, functions = unpack(redis.call('HMGET', unique, key, FUNCTIONS_ENTRY))
  if not functions or string.sub(entry or '', 1, ID) == id then return key end
  for name in string.gmatch(string.match(functions, '^%S+ %S+(.*)') or '', '%S+') do
    local own_key = key .. OWN_KEY_SEPARATOR .. name
    if string.sub(redis.call('HGET', unique, own_key) or '', 1, ID) == id then return own_key end
  end
  return key
end
