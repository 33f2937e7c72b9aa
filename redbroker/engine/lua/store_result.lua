-- store_result: stores the result of a job for `ttl_ms`, and announces it.
--
-- KEYS     result
-- ARGV     value ttl_ms:int cancelled:int
-- RETURNS  done
-- USES     share_ranges

redis.call('HSET', result, 'value', value)
if cancelled == 1 then redis.call('HSET', result, 'cancel', 1) end
redis.call('PEXPIRE', result, ttl_ms)
announce_free(result)
return 1
