-- leader_epoch: returns the leader epoch of a partition, and an error if nothing may be served in it yet.
--
-- The epoch grows when master_replid is not the stored one. master_replid changes when a replica is promoted, a
-- master restarts, or a slot moves. These are the cases in which acknowledged records may be lost.
--
-- The new epoch comes from the clock. If a promoted master dies before it has replicated its epoch, the next master
-- does not use the same number again.
--
-- Two epochs differ only if they begin in different seconds. With replicas, requests are therefore rejected
-- (UNSETTLED) until the replicas have the new epoch or BARRIER_MS have passed. The field `bumped` marks this time;
-- confirm_epoch.lua removes it.
--
-- Reads must work when Redis has reached maxmemory, so the first write is a removal (see allow_when_full.lua).
--
-- USES     clock

local function replication_info() return redis.call('INFO', 'replication') end

-- Returns the master_replid in `info`, the reply to INFO replication. Scripts call it `rid`.
local function replication_id(info) -- a plain search: a pattern would be tried at each of about 400 bytes
  local _, colon = string.find(info, 'master_replid:', 1, true)
  return string.sub(info, colon + 1, colon + 40)
end

-- Returns the epoch that the clock suggests: the seconds since EPOCH_ZERO.
local function epoch_of_clock()
  local EPOCH_ZERO = 1767225600 -- 2026-01-01T00:00:00Z in Unix seconds; keeps epochs far below 2^31
  return math.max(1, tonumber(redis.call('TIME')[1]) - EPOCH_ZERO)
end

-- Returns the error which says that the replicas may not have the new epoch yet.
local function reject_unsettled(state, replicas) return redis.error_reply('UNSETTLED ' .. replicas .. ' ' .. state) end

-- Stores a leader epoch after `epoch`. Returns it, and with replicas the error UNSETTLED.
local function begin_epoch(state, epochs, rid, epoch, log_end, bumped, replicas)
  local new_epoch = math.max(epoch + 1, epoch_of_clock())
  local has_table = redis.call('EXISTS', epochs) == 1 -- a lost one must stay missing, so that epoch_at.lua restores it
  redis.call('ZREMRANGEBYSCORE', epochs, log_end, log_end) -- an epoch without records is not needed
  redis.call('HSET', state, 'rid', rid, 'epoch', new_epoch, 'since', log_end)
  if has_table then redis.call('ZADD', epochs, log_end, new_epoch) end
  if replicas == 0 then
    if bumped then redis.call('HDEL', state, 'bumped') end
    return new_epoch
  end
  redis.call('HSET', state, 'bumped', string.format('%.0f', clock()))
  return new_epoch, reject_unsettled(state, replicas)
end

-- Returns the current leader epoch, and the error UNSETTLED or nil. Stores a new epoch if `rid`, the replication id of
-- this master, is not `stored_rid`. `epoch`, `log_end` and `bumped` are the stored fields of the state.
local function leader_epoch(state, epochs, rid, stored_rid, epoch, log_end, bumped, replicas)
  if rid == stored_rid then
    if bumped and replicas > 0 then
      local BARRIER_MS = 1000
      local age = clock() - tonumber(bumped)
      if age >= 0 and age < BARRIER_MS then return epoch, reject_unsettled(state, replicas) end
    end
    return epoch
  else
    return begin_epoch(state, epochs, rid, epoch, log_end, bumped, replicas)
  end
end
