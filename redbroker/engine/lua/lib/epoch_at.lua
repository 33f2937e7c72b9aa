-- epoch_at: returns the leader epoch in which an offset was written.
--
-- If Redis has lost the table of epochs (evicted or deleted), it is restored from the log, with one read per epoch.
local LAST_OF_EPOCH = '-18446744073709551615'

-- Rebuilds `epochs` from the log if it is missing. The first batch of each epoch shows where the epoch begins.
local function restore_epochs(log, state, epochs)
  if redis.call('EXISTS', epochs) == 1 then return end
  local since, current = unpack(redis.call('HMGET', state, 'since', 'epoch'))
  redis.call('ZADD', epochs, since, current)
  local entry = redis.call('XRANGE', log, '-', '+', 'COUNT', 1)[1]
  while entry do
    local epoch, last = string.match(entry[1], '^(%d+)-(%d+)$')
    if epoch == current then return end
    redis.call('ZADD', epochs, tonumber(last) - struct.unpack('>i4', entry[2][2], 24), epoch) -- lastOffsetDelta
    entry = redis.call('XRANGE', log, '(' .. epoch .. LAST_OF_EPOCH, '+', 'COUNT', 1)[1]
  end
end

-- Returns the leader epoch of an offset as a string, or '0' if the offset is before all known epochs.
local function epoch_at(log, state, epochs, offset)
  restore_epochs(log, state, epochs)
  return redis.call('ZREVRANGEBYSCORE', epochs, offset, '-inf', 'LIMIT', 0, 1)[1] or '0'
end
