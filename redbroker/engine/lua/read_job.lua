-- read_job: returns the time of this server, and the fields of a job with their contents.
--
-- KEYS     result
-- RETURNS  now_ms field_or_content...
-- USES     clock

return {clock(), unpack(redis.call('HGETALL', result))}
