-- silence: time in which no process of a queue has reached Redis ends no lock and no permit.
--
-- Each process calls several times within a lock. After half a lock without any call, Redis may have been away for
-- all of them. So each lock keeps the time that it had left, in which its owner can return and renew it.
--
-- The silence can also mean that all processes were dead. Then their jobs should not wait for long. So a lock keeps at
-- most KEPT_MS_MAX, and each silence uses up a tenth of it.
local KEPT_MS_MAX = 60000

local function is_silence(called_ms, now, lock_ms)
  return now - called_ms > lock_ms / 2
end

-- Returns the new end of a lock, after a silence since `called_ms`.
local function end_after_silence(end_ms, called_ms, now, lock_ms)
  local left_ms = math.min(end_ms - called_ms - math.floor(lock_ms / 10), lock_ms, KEPT_MS_MAX)
  if left_ms <= 0 then return end_ms end
  return math.max(end_ms, now + left_ms)
end
