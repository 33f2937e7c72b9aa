-- list_workers: returns the version of the list of workers, workers, and the node ids that have changed since `known`.
--
-- If the history has all these changes (publish_workers.lua), only the workers with these node ids are returned.
-- Otherwise there are no node ids, and all workers; or none, if the caller knows this version.
local function list_workers(workers, versions, known)
  local version = redis.call('HGET', versions, 'workers') or '0'
  if version == known then return version, {}, {} end
  local history = redis.call('HGET', versions, 'workers_history') or ''
  local _, last = string.find(history, ';' .. known .. ' ', 1, true)
  if not last or string.sub(history, -#version - 1) ~= ';' .. version then
    return version, redis.call('HVALS', workers), {}
  end
  local found, changed = {}, {}
  for id in string.gmatch(string.sub(history, last), ' (%d+)') do
    changed[#changed + 1] = id
    found[#found + 1] = redis.call('HGET', workers, id) or nil
  end
  return version, found, changed
end
