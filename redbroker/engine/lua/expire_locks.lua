-- expire_locks: lets the locks of a member of a share group end now, in one partition. Firm ones stay.
--
-- The records keep their owner. So acquire.lua treats them as after any other lock that has ended, and until then, the
-- member can renew it.
--
-- One call looks at a limited number of ranges, from offset `start_offset` on. `next` is where the next call begins, or
-- -1.
--
-- KEYS     held due free
-- ARGV     owner start_offset
-- RETURNS  next
-- USES     clock share_ranges

local now = clock()
local removed = {}
local added = {}
local ranges = redis.call('ZRANGEBYSCORE', held, start_offset, '+inf', 'LIMIT', 0, RANGES_MAX)
local next_offset = -1
for _, stored_range in ipairs(ranges) do
  local first, last, attempts, due_ms, range_owner, is_firm = read_range(stored_range)
  if #ranges == RANGES_MAX then next_offset = last + 1 end
  if range_owner == owner and due_ms > now and not is_firm then
    removed[#removed + 1] = stored_range
    add_range(added, first, last, attempts, now, owner)
  end
end
store_ranges(held, due, removed, added)
if #removed > 0 then announce_free(free) end
return next_offset
