-- read_replies: removes the replies that a caller has `received`, and returns some of its others.
--
-- KEYS     replies
-- ARGV     received count_max:int
-- RETURNS  ticket_and_reply...
-- USES     request_tickets

local BYTES_MAX = 1048576

if received ~= '' then redis.call('HDEL', replies, unpack(split_tickets(received))) end
local result = {}
local result_bytes = 0
for _, ticket in ipairs(redis.call('HKEYS', replies)) do
  if #result >= 2 * count_max or result_bytes >= BYTES_MAX then break end
  if ticket ~= 'ends' then
    local reply = redis.call('HGET', replies, ticket)
    result[#result + 1] = ticket
    result[#result + 1] = reply
    result_bytes = result_bytes + #reply
  end
end
return result
