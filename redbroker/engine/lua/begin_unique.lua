-- begin_unique: notes that a member is about to handle a record with a unique key.
--
-- From now on, cancel_delayed.lua does not cancel it while it is locked. If it was cancelled before, nothing changes.
--
-- `unique` also has the ids of such records, with "begun <offset>" or "cancelled <offset>". They are deleted as
-- unique keys are, when the record is finished. If `unique_key` is "=<key>", only the record with this key is noted.
--
-- With "=" alone, the member does not run the record. A mark from a run that has not counted, as in an outage, becomes
-- "begun <offset> idle": the record can be cancelled again, even while it is locked.
--
-- KEYS     unique
-- ARGV     id offset unique_key
-- RETURNS  cancelled
-- USES     allow_when_full unique_keys write_for_wait

local state, key_owner = unpack(redis.call('HMGET', unique, id, string.sub(unique_key, 2)))
if state and string.match(state, '^cancelled') then
  write_for_wait(unique) -- the member skips the record only when the replicas have its cancellation
  return 1
end
local mark = 'begun ' .. offset
local is_marked = state == mark or state == mark .. ' idle'
if unique_key ~= '' and key_owner ~= id .. ' ' .. offset and not is_marked then
  local stored_key = find_stored_key(unique, string.sub(unique_key, 2), id)
  if redis.call('HGET', unique, stored_key) ~= id .. ' ' .. offset then return 0 end
end
allow_when_full(unique) -- finished records leave Redis
redis.call('HSET', unique, id, unique_key == '=' and mark .. ' idle' or mark)
return 0
