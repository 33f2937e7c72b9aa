-- job_sets: sets of jobs, each with a final job that is sent when all members have ended.
--
--   open ──► running ──► finished ──► deleted: its entries are removed in chunks
--     └── discarded, or abandoned ────────┘
--
-- The members of a set are numbered from 1. Their sender names each with a token. The hash `sets` has:
--
--   <id>             "name=value …": see `StoredSet` in shares/job_sets.py
--   <id>:final       the batch with the final job, until it is sent
--   <id>#<token>     the number of a member
--   <id>:<number>    "<token> …": the member's job, see `SetMember`
--   <id>=<number>    "<outcome> <result>" of a member that has ended
--   @<name>          the id of the closed set that has this creator, or of the running one that has this unique key
--   @!<unique key>   the id of the last finished set with this key. The next one waits `after` its final job
--   @><unique key>   the id of the set with this key whose final job has the turn: see take_final_turn.lua
--
-- `set_members` has "<id><UNSENT or SENT><number, 10 digits>" for each member that has not ended, all with the score 0.
-- `set_times` has the ids, scored by the time when a set is checked next, or when it is deleted.
--
-- USES     share_ranges
local UNSENT, SENT = '0', '1'
local OPEN_MS = 86400000 -- an open set is deleted after so long without a new member
local CHECK_MS_MIN, CHECK_MS_MAX = 5000, 60000
local SET_NUMBERS = {
  'total', 'succeeded', 'failed', 'expired', 'cancelled', 'is_cancelled', 'keep_ms', 'opened_ms', 'changed_ms'}

-- Returns the fields of a set, or nil if there is none.
local function load_set(sets, id)
  local row = redis.call('HGET', sets, id)
  if not row then return nil end
  local set = {}
  for name, value in string.gmatch(row, '([%w_]+)=(%S*)') do set[name] = value end
  for _, name in ipairs(SET_NUMBERS) do set[name] = tonumber(set[name] or 0) end
  return set
end

-- Stores the fields of a set, including those that a later version has added.
local function store_set(sets, id, set)
  local words = {}
  for name, value in pairs(set) do
    words[#words + 1] = name .. '=' .. (type(value) == 'number' and string.format('%.0f', value) or value)
  end
  table.sort(words)
  redis.call('HSET', sets, id, table.concat(words, ' '))
end

-- Returns whether the members of a set can run. In a finished set, those are redriven ones and the jobs that they add.
local function is_closed(set)
  return set.state == 'running' or set.state == 'finished'
end

-- Returns whether the final job of a set is due.
local function is_complete(set)
  return set.state == 'running' and set.succeeded + set.failed + set.expired + set.cancelled == set.total
end

-- Returns the entry of a member in `set_members`.
local function member_entry(id, phase, number)
  return string.format('%s%s%010d', id, phase, tonumber(number))
end

-- Returns the id of the closed set that has the creator or the unique key of the open `set`, or false.
local function find_same_set(sets, set)
  return redis.call('HGET', sets, '@' .. set.creator) or redis.call('HGET', sets, '@' .. set.unique)
end

-- Frees a name of the set `id`, unless another set has it.
local function free_name(sets, id, name)
  if redis.call('HGET', sets, '@' .. name) == id then redis.call('HDEL', sets, '@' .. name) end
end

-- Sets when a set is checked or deleted. With a `channel`, wakes the processes if it is now the first one.
local function set_due(set_times, id, due_ms, channel)
  redis.call('ZADD', set_times, string.format('%.0f', due_ms), id)
  if channel and redis.call('ZRANGE', set_times, 0, 0)[1] == id then announce_free(channel) end
end

-- Starts the set `id` if it waits for a final job that `duplicate` comes from, because that job may wait for it, too.
local function continue_chain(sets, set_times, channel, id, duplicate)
  local set = load_set(sets, id)
  if not set or set.state ~= 'running' or not set.after then return end
  if duplicate.follows and not string.find(duplicate.follows, set.after, 1, true) then return end
  set.follows = set.after
  set.after = nil
  store_set(sets, id, set)
  set_due(set_times, id, 0, channel)
end

-- Marks a set as deleted. take_due_sets.lua removes its entries.
local function discard_set(sets, set_times, id, set)
  set.state = 'deleted'
  store_set(sets, id, set)
  free_name(sets, id, set.creator)
  free_name(sets, id, '!' .. set.unique)
  free_name(sets, id, '>' .. set.unique)
  set_due(set_times, id, 0)
end
