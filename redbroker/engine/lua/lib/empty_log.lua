-- empty_log: stores the state of a log without records.
--
-- `rid` is the replication id of the master. engine/keys.py describes the fields.
--
-- USES     allow_when_full
local function empty_log(state, epochs, topic_id, created, rid, epoch)
  allow_when_full(state)
  redis.call('HSET', state, 'id', topic_id, 'created', created, 'rid', rid, 'epoch', epoch, 'since', '0', 'next', '0',
    'start', '0', 'written', '0', 'batches', '0', 'trimmed', '0', 'largest', '0', 'time', '-1', 'time_at', '-1')
  redis.call('ZADD', epochs, '0', epoch)
end
