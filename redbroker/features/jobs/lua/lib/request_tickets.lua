-- request_tickets: reads the tickets of requests (rules/tickets.py), and keeps their keys for as long as they need.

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

-- Lets a key expire no earlier than in `ms`.
local function keep_for(key, ms)
  if redis.call('TTL', key) * 1000 < ms then redis.call('PEXPIRE', key, string.format('%d', ms + KEPT_MS)) end
end
