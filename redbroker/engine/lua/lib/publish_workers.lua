-- publish_workers: publishes that the workers with these node ids have changed, and adds them to the history.
--
-- The history is ";VERSION ID ID;VERSION ID;VERSION": between two versions, the node ids that have changed. Only its
-- end is kept. Older workers change the version without it; then it begins again.
--
-- USES     publish_change
local HISTORY_BYTES = 4000

local function publish_workers(versions, changes, ids)
  local previous_version, history = unpack(redis.call('HMGET', versions, 'workers', 'workers_history'))
  local expected_end = previous_version and ';' .. previous_version or ''
  if not history or expected_end == '' or string.sub(history, -#expected_end) ~= expected_end then
    history = expected_end
  end
  history = history .. ' ' .. table.concat(ids, ' ') .. ';' .. publish_change(versions, changes, 'workers')
  redis.call('HSET', versions, 'workers_history', string.sub(history, -HISTORY_BYTES))
end
