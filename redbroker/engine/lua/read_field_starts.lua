-- read_field_starts: returns the first `start_bytes` of the value of each field, and an empty string for a missing one.
--
-- Redis copies a whole value to cut it. So that other clients hardly wait, a call stops when the whole values have
-- reached `max_bytes`.
--
-- KEYS     hash
-- ARGV     start_bytes:int max_bytes:int
-- REST     field
-- RETURNS  content...

local starts = {}
local bytes = 0
for i = REST, #ARGV do
  local value = redis.call('HGET', hash, ARGV[i]) or ''
  starts[#starts + 1] = string.sub(value, 1, start_bytes)
  bytes = bytes + #value
  if bytes >= max_bytes then break end
end
return starts
