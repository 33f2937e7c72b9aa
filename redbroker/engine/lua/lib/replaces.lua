-- replaces: whether a worker that starts takes the place of one whose last heartbeat was at `seen_ms`.
--
-- `absent_ms` is since when its own address had no worker; no number if it has its own place, or has taken one already.
-- An address that was stopped less than ten minutes before, or later, only restarts, as in a rolling update.
local function replaces(absent_ms, seen_ms)
  absent_ms = absent_ms and tonumber(absent_ms)
  return absent_ms and absent_ms + 600000 < seen_ms
end
