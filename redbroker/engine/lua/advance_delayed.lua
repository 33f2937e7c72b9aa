-- advance_delayed: makes a delayed record due now.
--
-- `batch` replaces the stored one, whose timestamp is the old due time. `advanced` is 0 if the record is not delayed
-- any more.
--
-- KEYS     shares delayed delayed_batches unique
-- ARGV     id unique_key batch
-- RETURNS  advanced
-- USES     clock delayed unique_keys write_for_wait

unique_key = find_stored_key(unique, unique_key, id)
local due_ms = redis.call('HEXISTS', delayed_batches, id) == 1 and redis.call('ZSCORE', delayed, id .. unique_key)
if not due_ms then
  write_for_wait(delayed_batches) -- an earlier call, whose reply was lost, may have let the record move to the log
  return 0
end
redis.call('ZADD', delayed, string.format('%.0f', math.min(tonumber(due_ms), clock())), id .. unique_key)
redis.call('HSET', delayed_batches, id, batch)
return announce_delayed(shares, 1)
