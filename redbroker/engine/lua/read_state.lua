-- read_state: returns where the log of a partition starts and ends, its leader epoch, and its sizes.
--
-- It is sent before each XRANGE in the same pipeline. So the reader learns of a new leader epoch before it gets
-- records.
--
-- After a failover, it stores a new leader epoch (lib/leader_epoch.lua).
--
-- `since` is the first offset of the leader epoch. `confirmed` is the stored high watermark, "<offset> <written>", or
-- empty. `stable` is the first offset of the oldest open transaction, and `aborted` the offset of the newest marker
-- that aborts one; -1 if there is none. `local_start` is the first offset in Redis: the records before it are in the
-- bucket. `cleaned` is the first offset that no compaction has rewritten. `replaced` counts the objects of the bucket
-- that erasures have replaced. `erased` is the offset after the last batch that an erasure has changed.
--
-- KEYS     state epochs
-- ARGV     topic_id replicas:int
-- RETURNS  log_start log_end leader_epoch since written batches trimmed largest time time_at confirmed
-- RETURNS  stable aborted local_start cleaned replaced erased
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic leader_epoch

local id, stored_rid, stored_epoch, log_end, log_start, since, written, batches, trimmed, largest, time, time_at,
  bumped, confirmed, stable, aborted, first, cleaned, replaced, erased = unpack(redis.call('HMGET', state, 'id', 'rid',
    'epoch', 'next', 'start', 'since', 'written', 'batches', 'trimmed', 'largest', 'time', 'time_at', 'bumped',
    'confirmed', 'stable', 'aborted', 'first', 'cleaned', 'replaced', 'erased'))
if id ~= topic_id then return wrong_topic(id) end
stored_epoch = tonumber(stored_epoch)
local rid = replication_id(replication_info())
local epoch, unsettled = leader_epoch(state, epochs, rid, stored_rid, stored_epoch, log_end, bumped, replicas)
if unsettled then return unsettled end
if epoch ~= stored_epoch then since = log_end end
return {tonumber(first or log_start), tonumber(log_end), epoch, tonumber(since), tonumber(written), tonumber(batches),
  tonumber(trimmed), tonumber(largest), tonumber(time), tonumber(time_at), confirmed or '',
  stable and tonumber(stable) or -1, aborted and tonumber(aborted) or -1, tonumber(log_start), tonumber(cleaned or 0),
  tonumber(replaced or 0), tonumber(erased or 0)}
