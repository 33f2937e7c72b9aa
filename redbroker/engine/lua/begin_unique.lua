-- begin_unique: notes that a member is about to handle a record with a unique key.
--
-- From now on, cancel_delayed.lua does not cancel it while it is locked. If it was cancelled before, nothing changes.
--
-- `unique` also has the ids of such records, with "begun <offset>" or "cancelled <offset>". They are deleted as
-- unique keys are, when the record is finished. If `unique_key` is "=<key>", only the record with this key is noted.
--
-- KEYS     unique
-- ARGV     id offset unique_key
-- RETURNS  cancelled

if string.match(redis.call('HGET', unique, id) or '', '^cancelled') then return 1 end
if unique_key ~= '' then
  local key_owner = redis.call('HGET', unique, string.sub(unique_key, 2))
  if key_owner ~= id .. ' ' .. offset then return 0 end
end
redis.call('HSET', unique, id, 'begun ' .. offset)
return 0
