-- read_fields: as HMGET, but it returns no more fields when they have `max_bytes`. A missing one is empty.
--
-- KEYS     hash
-- ARGV     max_bytes:int
-- REST     field
-- RETURNS  content...

local found, bytes = {}, 0
for at = REST, #ARGV do
  found[#found + 1] = redis.call('HGET', hash, ARGV[at]) or ''
  bytes = bytes + #found[#found]
  if bytes >= max_bytes then break end
end
return found
