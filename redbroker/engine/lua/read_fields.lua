-- read_fields: returns the values of fields as HMGET does, but stops when they have reached `max_bytes`.
--
-- The value of a missing field is an empty string.
--
-- KEYS     hash
-- ARGV     max_bytes:int
-- REST     field
-- RETURNS  content...

local values = {}
local bytes = 0
for i = REST, #ARGV do
  values[#values + 1] = redis.call('HGET', hash, ARGV[i]) or ''
  bytes = bytes + #values[#values]
  if bytes >= max_bytes then break end
end
return values
