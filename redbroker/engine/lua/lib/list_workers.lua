-- list_workers: returns three values: the version of the list of workers, the entries of workers, and the node ids that
-- have changed since `known_version`.
--
-- If the history has all these changes (publish_workers.lua), only the workers with these node ids are returned.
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
