-- later_watermark: returns the greater of two high watermarks ("<offset> <written>").
--
-- Workers can know different high watermarks. An older one must not replace a newer one.
local function later_watermark(stored, known)
  if not stored then return known end
  local advance = string.match(known, '^%d+') - string.match(stored, '^%d+')
  return advance > 0 and known or stored
end
