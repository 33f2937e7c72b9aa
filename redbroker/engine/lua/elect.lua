-- elect: takes or renews the lease to maintain, unless another holder with at least this rank has it.
--
-- `wait_ms` is 0 if the lease is taken, and else the time until the other one ends. With `lease_ms` 0, the holder
-- resigns, and the others are notified.
--
-- The holder stores how long ago its last round of retention was. A new holder gets that of the one before.
--
-- KEYS     lease changes
-- ARGV     holder rank:int lease_ms:int trimmed_ago_ms:int
-- RETURNS  wait_ms holder_rank trimmed_ago_ms
-- USES     clock lease allow_when_full

local HANDOVER_MS = 60000 -- how long an ended lease is kept for the next holder
local CLOCK_JUMP_MS = 2000

local now = clock()
local last_holder, lease_end, last_rank, renewed, trimmed =
  unpack(redis.call('HMGET', lease, 'holder', 'until', 'rank', 'renewed', 'trimmed'))
if last_holder and last_holder ~= holder then
  local wait_ms = lease_wait_ms(holder, now, last_holder, lease_end)
  local is_clock_set_back = tonumber(renewed) > now + CLOCK_JUMP_MS
  if lease_ms == 0 or (wait_ms > 0 and rank <= tonumber(last_rank) and not is_clock_set_back) then
    return {math.max(1, wait_ms), tonumber(last_rank), 0}
  end
  trimmed_ago_ms = math.max(0, now - tonumber(trimmed))
end

allow_when_full(lease)
store_lease(lease, holder, now + lease_ms, 'rank', string.format('%d', rank), 'renewed', string.format('%.0f', now),
  'trimmed', string.format('%.0f', now - trimmed_ago_ms))
redis.call('PEXPIRE', lease, string.format('%d', lease_ms + HANDOVER_MS))
if lease_ms == 0 then redis.call('SPUBLISH', changes, 'maintainer') end
return {0, rank, trimmed_ago_ms}
