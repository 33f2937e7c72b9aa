-- announce: publishes a counter, which wakes the requests that wait for a greater one (engine/notifications.py).
--
-- Redis also sends the message to processes that use another database. So the counter begins with zeros: one more than
-- the number of the database.
local ZEROS = '0' -- for database 0, see `for_database` in engine/scripts.py

-- Publishes the notification "<text> <counter>" on a channel. Returns how many connections receive it.
local function announce(channel, text, counter)
  return redis.call('SPUBLISH', channel, text .. ' ' .. ZEROS .. counter)
end
