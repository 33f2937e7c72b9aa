-- allow_when_full: lets a script write when Redis has reached maxmemory. For scripts that free memory or need very
-- little.
--
-- Redis checks memory (OOM) only at the first write of a script, and never for a removal. This removal removes
-- nothing. Joined calls are one script, so they need it only once.
local is_allowed_when_full = false

local function allow_when_full(hash)
  if is_allowed_when_full then return end
  redis.call('HDEL', hash, '')
  is_allowed_when_full = true
end
