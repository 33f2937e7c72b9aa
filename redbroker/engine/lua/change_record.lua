-- change_record: cancels one record for a share group, or lets it be acquired at once.
--
-- `action` is "cancel" or "run". The caller has read the record in `leader_epoch`: in another one, a different record
-- can have its offset. If the group is new here, it begins at the log start. `outcome` is one of
--
--   done        also if the record was cancelled before, or can be acquired already
--   running     a member has locked it
--   finished    or deleted
--   changed     there is another leader epoch
--
-- KEYS     state shares held due cancelled free delayed unique
-- ARGV     topic_id group action offset:int leader_epoch
-- RETURNS  outcome
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed allow_when_full

local id, local_start, first_offset, epoch = unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'epoch'))
if id ~= topic_id then return wrong_topic(id) end
if epoch ~= leader_epoch then return 'changed' end
local log_start = tonumber(first_offset or local_start)
local offset_string = string.format('%.0f', offset)
local now = clock()
local next_offset, in_flight, share_flags = share_of(shares, group)
next_offset = math.max(next_offset or 0, log_start)
in_flight = in_flight or 0
share_flags = share_flags or ''
local is_cancelled = has_cancelled(share_flags) and redis.call('ZSCORE', cancelled, offset_string)
if offset < log_start or (is_cancelled and action == 'run') then return 'finished' end

-- If the record is in flight, split its range, so that only this record changes.
local removed = {}
local added = {}
if offset < next_offset and not is_cancelled then
  removed[1] = redis.call('ZREVRANGEBYSCORE', held, offset_string, '-inf', 'LIMIT', 0, 1)[1]
  if not removed[1] then return 'finished' end
  local first, last, attempts, due_ms, owner = read_range(removed[1])
  if last < offset or string.sub(owner, 1, 1) == DEAD then return 'finished' end
  if owner ~= FREE and due_ms > now then return 'running' end
  if first < offset then add_range(added, first, offset - 1, attempts, due_ms, owner) end
  if action == 'run' then
    add_range(added, offset, offset, attempts, math.min(due_ms, now), owner)
  end
  if offset < last then add_range(added, offset + 1, last, attempts, due_ms, owner) end
  if action == 'cancel' then in_flight = in_flight - 1 end
end

allow_when_full(shares) -- finished records leave Redis
store_ranges(held, due, removed, added)
if action == 'cancel' then
  if not has_cancelled(share_flags) then
    redis.call('UNLINK', cancelled)
    share_flags = share_flags .. CANCELLED
  end
  redis.call('ZADD', cancelled, offset_string, offset_string)
  release_follower(delayed, unique, held, offset, now)
  for _ = 1, RANGES_MAX do -- skip cancelled records, so that the next one shows how long the others wait
    if not redis.call('ZSCORE', cancelled, string.format('%.0f', next_offset)) then break end
    next_offset = next_offset + 1
  end
end
store_share(shares, group, next_offset, in_flight, share_flags)
announce_free(free)
return 'done'
