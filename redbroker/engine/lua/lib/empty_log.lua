-- empty_log: stores the state of a log without records.
local function empty_log(state, epochs, topic_id, created, rid, epoch)
  redis.call('HSET', state, 'id', topic_id, 'created', created, 'rid', rid, 'epoch', epoch,
    'since', '0', 'next', '0', 'start', '0', 'written', '0', 'batches', '0', 'trimmed', '0', 'largest', '0',
    'time', '-1', 'time_at', '-1')
  redis.call('ZADD', epochs, '0', epoch)
end
