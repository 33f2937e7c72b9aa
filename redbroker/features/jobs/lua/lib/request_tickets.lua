-- request_tickets: reads the tickets of requests (rules/tickets.py), and keeps their keys for as long as they need.
--
-- `held` selects how these keys expire, see lib/expire.lua. The other keys of a queue end with `bodies`.
--
-- USES     clock expire

local TICKET_LENGTH = 59
local KEPT_MS = 10000 -- for so long after its deadline, a caller can ask what has become of its request

-- Returns the score of a request in the line: its priority, and then when it was sent.
local function position_of(ticket)
  return string.sub(ticket, 1, 14)
end

local function deadline_of(ticket)
  return string.sub(ticket, -13) + 0
end

-- Returns the tickets in a string that has them one after another.
local function split_tickets(joined)
  local tickets = {}
  for start = 1, #joined, TICKET_LENGTH do
    tickets[#tickets + 1] = string.sub(joined, start, start + TICKET_LENGTH - 1)
  end
  return tickets
end

-- Lets a hash expire no earlier than in `ms`. Returns the time that it has left, and whether that has changed.
local function keep_for(hash, ms, held)
  local left_ms = redis.call('TTL', hash) * 1000
  local ends = left_ms < 0 and redis.call('HGET', hash, 'ends')
  if ends then left_ms = string.match(ends, '^%d+') - clock() end
  local was_held = ends and 1 or 0
  if left_ms >= ms and was_held == held then return left_ms, false end
  if was_held > held then redis.call('HDEL', hash, 'ends', 'ends_with') end
  left_ms = math.max(left_ms, ms + KEPT_MS)
  expire(hash, string.format('%d', left_ms), held)
  return left_ms, true
end

-- Lets the keys of a queue expire together, no earlier than in `ms`.
local function keep_queue_for(line, bodies, deadlines, limit_names, ms, held, has_new_names)
  local left_ms, has_changed = keep_for(bodies, ms, held)
  local ttl_ms = string.format('%d', left_ms)
  expire_with_hash(line, ttl_ms, held) -- it is gone whenever it is empty
  if has_changed then expire_with_hash(deadlines, ttl_ms, held) end
  if has_changed or has_new_names then expire_with_hash(limit_names, ttl_ms, held) end
  if has_changed and held == 1 then redis.call('HSET', bodies, 'ends_with', 'line deadlines limit_names') end
end
