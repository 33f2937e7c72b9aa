-- worker_history: writes and reads the history of the list of workers, and says which worker replaces which.
--
-- The history is ";VERSION ID ID;VERSION ID;VERSION": between two versions, the node ids that have changed. Only its
-- end is kept. If it does not end with the current version, it begins again.
--
-- USES     publish_change
local HISTORY_BYTES = 4000

-- Publishes that the workers with these node ids have changed, and adds them to the history.
local function publish_workers(versions, changes, ids)
  local previous_version, history = unpack(redis.call('HMGET', versions, 'workers', 'workers_history'))
  local expected_end = previous_version and ';' .. previous_version or ''
  if not history or expected_end == '' or string.sub(history, -#expected_end) ~= expected_end then
    history = expected_end
  end
  history = history .. ' ' .. table.concat(ids, ' ') .. ';' .. publish_change(versions, changes, 'workers')
  redis.call('HSET', versions, 'workers_history', string.sub(history, -HISTORY_BYTES))
end

-- Returns three values: the version of the list of workers, the entries of workers, and the node ids that
-- have changed since `known_version`.
--
-- If the history has all these changes, only the workers with these node ids are returned.
-- Otherwise all workers are returned, without node ids. If the caller knows this version, both lists are empty.
local function list_workers(workers, versions, known_version)
  local version = redis.call('HGET', versions, 'workers') or '0'
  if version == known_version then return version, {}, {} end
  local history = redis.call('HGET', versions, 'workers_history') or ''
  local _, changes_start = string.find(history, ';' .. known_version .. ' ', 1, true)
  if not changes_start or string.sub(history, -#version - 1) ~= ';' .. version then
    return version, redis.call('HVALS', workers), {}
  end
  local entries = {}
  local changed_ids = {}
  for id in string.gmatch(string.sub(history, changes_start), ' (%d+)') do
    changed_ids[#changed_ids + 1] = id
    entries[#entries + 1] = redis.call('HGET', workers, id) or nil
  end
  return version, entries, changed_ids
end

-- Returns whether a worker that starts replaces a missing one, whose last heartbeat was at `seen_ms`.
--
-- `absent_ms` is since when the address of the starting worker had no worker. It is not a number if that worker only
-- returns to its own address, or has replaced another one already.
--
-- If its address was stopped less than ten minutes before `seen_ms`, or later, the worker replaces no other one: it
-- only restarts, as in a rolling update.
local function is_replacement(absent_ms, seen_ms)
  absent_ms = absent_ms and tonumber(absent_ms)
  return absent_ms and absent_ms + 600000 < seen_ms
end
