-- release_member: releases records of a partition that a member of a share group has acquired.
--
-- Its attempts count, except with `uncounted`: then it has not handled them.
--
-- One call looks at a limited number of ranges, from offset `start_offset` on. `next` is where the next call begins, or
-- -1.
--
-- KEYS     held due free
-- ARGV     owner uncounted:int start_offset
-- RETURNS  released next
-- USES     share_ranges

local removed = {}
local added = {}
local released = 0
local ranges = redis.call('ZRANGEBYSCORE', held, start_offset, '+inf', 'LIMIT', 0, RANGES_MAX)
local next_offset = -1
for _, stored_range in ipairs(ranges) do
  local first, last, attempts, _, old_owner = read_range(stored_range)
  if #ranges == RANGES_MAX then next_offset = last + 1 end
  if old_owner == owner then
    removed[#removed + 1] = stored_range
    if uncounted == 1 then attempts = attempts - 1 end
    add_range(added, first, last, attempts, 0, FREE) -- due at once
    released = released + last - first + 1
  end
end
store_ranges(held, due, removed, added)
if released > 0 then announce_free(free) end
return {released, next_offset}
