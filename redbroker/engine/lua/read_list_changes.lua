-- read_list_changes: returns the entries of a list that have changed after `known_position` (lib/journal.lua).
--
-- `gap` is 1 if `known_position` is empty, or if changes after it are not known any more. `size` is the number of all
-- entries, `readers` that of the workers.
--
-- KEYS     listed changed workers
-- ARGV     known_position:int
-- RETURNS  position gap size readers entries
-- USES     journal

local position = read_newest_score(changed)
local changed_names = read_notes_between(changed, known_position, position)
return {position, changed_names and 0 or 1, redis.call('HLEN', listed), redis.call('HLEN', workers),
  values_of(listed, changed_names or {})}
