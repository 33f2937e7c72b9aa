-- release_awaited: lets the record `awaited_id` be appended if it follows the record at `offset` (lib/delayed.lua).
--
-- The member that handles the record at `offset` waits for the other one. So they would wait for each other.
--
-- KEYS     held delayed unique free
-- ARGV     offset:int unique_key awaited_id
-- RETURNS  done
-- USES     clock share_ranges delayed unique_keys write_for_wait

if redis.call('HGET', unique, find_stored_key(unique, unique_key, awaited_id)) ~= awaited_id .. ' -1' then return 0 end
write_for_wait(unique)
if release_follower(delayed, unique, held, offset, clock()) then announce_free(free) end
return 1
