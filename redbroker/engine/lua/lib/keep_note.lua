-- keep_note: keeps a note of a change, until a worker writes it to its audit log. See engine/audit/changes.py.
--
-- At most `others_max` older notes stay in the list `unlogged`. LTRIM comes first, because Redis checks memory only at
-- the first write, and never for a removal. So a note alone is also kept when Redis is full.
--
-- USES     clock
local function keep_note(unlogged, changes, others_max, note)
  redis.call('LTRIM', unlogged, -others_max, -1)
  redis.call('RPUSH', unlogged, string.format('%.0f ', clock()) .. note)
  redis.call('SPUBLISH', changes, 'unlogged')
end
