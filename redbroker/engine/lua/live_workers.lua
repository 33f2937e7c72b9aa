-- live_workers: returns the registered workers, for a process that is not a worker.
--
-- Workers remove each other after a timeout, but no worker removes the last one. If no heartbeat is newer than the
-- timeout, there is no live worker, and `version` is "silent".
--
-- KEYS     workers beats versions
-- ARGV     known timeout_ms:int
-- RETURNS  version workers changed
-- USES     clock list_workers

local newest = redis.call('ZREVRANGE', beats, 0, 0, 'WITHSCORES')[2]
if newest and clock() - tonumber(newest) > timeout_ms then return {'silent', {}, {}} end
local version, list, changed = list_workers(workers, versions, known)
return {version, list, changed}
