-- in_sync_replicas: returns how many replicas are connected and have acknowledged data in the last seconds.
--
-- INFO lists every client that replicates from the master. `non_replicas` are those that are not replicas, as INFO
-- shows them: ':ip=10.0.0.9,port=0,'.
--
-- A replica that is paused or cut off stays "online" for repl-timeout (60 s), but its lag grows. The lag is the
-- seconds since its last acknowledgement. A healthy replica sends one every second, and at once for a WAIT. The lag
-- can be -1, because the server caches its clock.
local LAG_MAX_S = 2

-- Returns whether the entry of INFO that begins in `text` has the address of one of the `non_replicas`.
local function is_non_replica(non_replicas, text) -- from the end of the entry before to the state of this one
  return string.find(non_replicas, string.match(text, 'slave%d+(:ip=.*)$'), 1, true)
end

-- Counts the replicas in `info`, the reply to INFO replication, that are online and lag by at most LAG_MAX_S.
local function in_sync_replicas(info, non_replicas)
  local count, at = 0, 1
  while true do -- a plain search: a pattern would be tried at each of about 400 bytes
    local first, found = string.find(info, 'state=online,offset=', at, true)
    if not found then return count end
    local lag = string.match(info, '^%d+,lag=(%-?%d+)', found + 1)
    if lag and tonumber(lag) <= LAG_MAX_S
      and (non_replicas == '' or not is_non_replica(non_replicas, string.sub(info, at, first - 1))) then
      count = count + 1
    end
    at = found
  end
end
