-- read_list_changes: returns the entries of a list that have changed after the position `known` (lib/journal.lua).
--
-- `gap` is 1 if `known` is empty, or if changes after it are not known any more. `size` is the number of all entries,
-- `readers` that of the workers.
--
-- KEYS     listed changed workers
-- ARGV     known:int
-- RETURNS  position gap size readers entries
-- USES     journal

local position = newest_note(changed)
local names = noted_between(changed, known, position)
return {position, names and 0 or 1, redis.call('HLEN', listed), redis.call('HLEN', workers),
  values_of(listed, names or {})}
