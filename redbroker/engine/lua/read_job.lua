-- read_job: returns the time of this server, and the fields of a job with their contents.
--
-- With `brief`, the result and the progress are empty, because they can be large. Of a job of another `queue`, it
-- returns only this field.
--
-- KEYS     result
-- ARGV     brief:int queue
-- RETURNS  now_ms field_or_content...
-- USES     clock

local owner = queue ~= '' and redis.call('HGET', result, 'queue')
if owner and owner ~= queue then return {clock(), 'queue', owner} end
if brief == 0 then return {clock(), unpack(redis.call('HGETALL', result))} end
local found = {clock()}
for _, name in ipairs(redis.call('HKEYS', result)) do
  found[#found + 1] = name
  found[#found + 1] = (name == 'value' or name == 'progress') and '' or redis.call('HGET', result, name)
end
return found
