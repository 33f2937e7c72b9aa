-- first_missing: returns from which offset on the log lacks the last records of a leader epoch, which ends at
-- `end_offset`. If it lacks none, the result is not below `end_offset`.
--
-- A replica gets a moving slot key by key, and a log entry by entry. If it is promoted meanwhile, it can have the whole
-- state of a partition, and only the beginning of its log.
--
-- KEYS     log state
-- ARGV     topic_id epoch end_offset:int
-- RETURNS  offset
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic

local id, start, cleaned, tiered = unpack(redis.call('HMGET', state, 'id', 'start', 'cleaned', 'tiered'))
if id ~= topic_id then return wrong_topic(id) end
local first_kept = math.max(tonumber(start), tonumber(cleaned or 0)) -- earlier records may be deleted or compacted
if first_kept >= end_offset then return first_kept end
local entry = redis.call('XREVRANGE', log, string.format('%s-%.0f', epoch, end_offset), '-', 'COUNT', 1)[1]
if not entry then return math.max(first_kept, tonumber(tiered or 0)) end -- a missing log is restored from the bucket
local last_offset = tonumber(string.match(entry[1], '%d+$'))
return math.max(first_kept, last_offset + 1)
