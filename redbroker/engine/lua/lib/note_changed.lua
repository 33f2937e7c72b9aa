-- note_changed: notes that an entry of a list has changed, so that others read only this one (read_list_changes.lua).
--
-- The score is the server time in ms, but always greater than the score before.
--
-- USES     clock
local CHANGED_MAX = 1000

local function newest_change(changed) return tonumber(redis.call('ZREVRANGE', changed, 0, 0, 'WITHSCORES')[2] or 0) end

local function note_changed(changed, name)
  redis.call('ZADD', changed, string.format('%.0f', math.max(clock(), newest_change(changed) + 1)), name)
  redis.call('ZREMRANGEBYRANK', changed, 0, -CHANGED_MAX - 1)
end
