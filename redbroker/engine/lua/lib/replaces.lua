-- replaces: returns whether a worker that starts replaces a missing one, whose last heartbeat was at `seen_ms`.
--
-- `absent_ms` is since when the address of the starting worker had no worker. It is not a number if that worker only
-- returns to its own address, or has replaced another one already.
--
-- If its address was stopped less than ten minutes before `seen_ms`, or later, the worker replaces no other one: it
-- only restarts, as in a rolling update.
local function is_replacement(absent_ms, seen_ms)
  absent_ms = absent_ms and tonumber(absent_ms)
  return absent_ms and absent_ms + 600000 < seen_ms
end
