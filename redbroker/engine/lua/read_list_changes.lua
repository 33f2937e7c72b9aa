-- read_list_changes: returns the entries of a list that have changed after the position `known`.
--
-- `entries` has names and values. The value of a removed entry is empty. `complete` is 0 if `known` is -1, or if
-- changes after it are not known any more. `size` is the number of all entries, `readers` that of the workers.
--
-- KEYS     listed changed workers
-- ARGV     known:int
-- RETURNS  position complete size readers entries
-- USES     note_changed

local position, entries = newest_change(changed), {}
local complete = known == position -- the usual case needs no other call
if known < position then
  complete = known >= tonumber(redis.call('ZRANGE', changed, -CHANGED_MAX, -CHANGED_MAX, 'WITHSCORES')[2] or 0)
end
if complete and known < position then
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', changed, string.format('(%.0f', known), '+inf')) do
    entries[#entries + 1] = name
    entries[#entries + 1] = redis.call('HGET', listed, name) or ''
  end
end
return {position, complete and 1 or 0, redis.call('HLEN', listed), redis.call('HLEN', workers), entries}
