-- name_copies: writes the copy list of a master: the copies that acks=all waits for.
--
-- The list is valid only for the present history of the data, so it contains the replication id. Only a newer epoch,
-- term or step may replace it: a leader of the voters that was replaced, or a late command, changes nothing.
--
-- If the voters select the masters, the field `voted_epoch` equals `epoch`. A process that ignores the voters does not
-- start then. It is no flag, because voters of 0.12.0 would leave that in place when Redis selects the masters again.
--
-- Returns the replication id, and the end of the replication stream. A copy that has this offset has every write that
-- was acknowledged without it.
--
-- KEYS     copies
-- ARGV     epoch:int term:int step:int required is_voted:int
-- RETURNS  replication_id offset
-- USES     allow_when_full

-- Compare epoch, term and step, in this order. The first one that differs must be greater than the stored one.
local stored = redis.call('HMGET', copies, 'epoch', 'term', 'step')
for i, new in ipairs({epoch, term, step}) do
  local old = tonumber(stored[i] or 0)
  if new > old then break end
  if new < old or i == 3 then
    return redis.error_reply('FENCED the copy list is of epoch ' .. stored[1] .. ', term ' .. stored[2])
  end
end
local info = redis.call('INFO', 'replication')
local replication_id = string.match(info, 'master_replid:(%x+)')
allow_when_full(copies)
redis.call('HSET', copies, 'epoch', epoch, 'term', term, 'step', step, 'rid', replication_id, 'required', required)
if is_voted == 1 then redis.call('HSET', copies, 'voted_epoch', epoch) end
return {replication_id, tonumber(string.match(info, 'master_repl_offset:(%d+)'))}
