-- send_replies: passes replies to one caller, and keeps them until it has removed them: it may miss the message.
--
-- The message has `<ticket><size> <reply>` for each. If they are large, it is empty, and the caller reads them.
--
-- KEYS     replies
-- ARGV     keep_ms:int held:int
-- REST     ticket reply
-- RETURNS  done
-- USES     allow_when_full request_tickets

local MESSAGE_BYTES_MAX = 65536

local parts = {}
local message_bytes = 0
for index = REST, #ARGV, 2 do
  local reply = ARGV[index + 1]
  message_bytes = message_bytes + #reply
  if message_bytes > MESSAGE_BYTES_MAX then
    parts = {}
    break
  end
  parts[#parts + 1] = ARGV[index] .. string.format('%d ', #reply) .. reply
end
allow_when_full(replies) -- no new request is accepted then, and their callers remove them
redis.call('HSET', replies, unpack(ARGV, REST))
keep_for(replies, keep_ms + KEPT_MS, held)
redis.call('SPUBLISH', replies, table.concat(parts))
return 1
