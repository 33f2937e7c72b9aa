-- live_workers: returns the registered workers, for a process that is not a worker.
--
-- Workers remove each other after a timeout, but no worker removes the last one. If no heartbeat is newer than the
-- timeout, there is no live worker, and `version` is "silent".
--
-- KEYS     workers beats versions
-- ARGV     known_version timeout_ms:int
-- RETURNS  version workers changed
-- USES     clock worker_history

local newest_beat_ms = redis.call('ZREVRANGE', beats, 0, 0, 'WITHSCORES')[2]
if newest_beat_ms and clock() - tonumber(newest_beat_ms) > timeout_ms then
  return {'silent', {}, {}}
end
local version, entries, changed_ids = list_workers(workers, versions, known_version)
return {version, entries, changed_ids}
