-- high_watermark: returns the offset up to which replicas are known to have the log. Without replicas, it is the log
-- end.
--
-- A failover can remove the records after it, so they are neither deleted nor compacted. The result is the greater
-- of the stored high watermark and the one that the caller knows, if that belongs to the current epoch.
--
-- `confirmed` is the stored high watermark. `known` is that of the caller, from the leader epoch `known_epoch`.
--
-- If none is stored, nothing was appended since the first replica was added: it is the log end.
local function high_watermark(log_end, epoch, confirmed, replicas, known_epoch, known)
  log_end = tonumber(log_end)
  if replicas == 0 then return log_end end
  local offset = confirmed and tonumber(string.match(confirmed, '^%d+')) or log_end
  if known_epoch == tonumber(epoch) then offset = math.max(offset, known) end
  return math.min(log_end, offset)
end

-- Returns the greater of two high watermarks ("<offset> <written>").
--
-- Workers can know different high watermarks. An older one must not replace a newer one.
local function later_watermark(stored, known)
  if not stored then return known end
  local advance = string.match(known, '^%d+') - string.match(stored, '^%d+')
  return advance > 0 and known or stored
end
