-- producers: checks the sequence numbers of idempotent producers (KIP-98).
--
-- A partition stores the epoch and the last five batches of each producer, newest first:
--
--   <producer id>  ->  "<epoch> <time, s> <first sequence>:<last sequence>:<first offset> …"
--
-- A batch is a duplicate if its first and its last sequence equal those of a stored batch. Sequences have 31 bits,
-- and 0 follows the greatest.
--
-- As in Kafka, an unknown producer may begin with any sequence, because its entry may have expired. But if an earlier
-- batch of it is still under way, this batch has overtaken it and must wait. `alone` is 1 if the caller knows
-- that no earlier batch is under way.
--
--   before <producer id>  ->  "0 <time, s>"
--
-- This producer has written to a deleted topic with the same name. Its sequence continues in this topic.
--
-- MIRROR is the producer id of `redbroker mirror`. Its sequence numbers are the offsets, see claim_log.lua.
local SEQUENCES = 2147483648
local MIRROR = '3fffffffffffffff'

-- Returns 'next' and the newest four stored batches, 'duplicate' and the first offset of the stored batch, or the name
-- of an error. `known` is the stored entry of the producer, if any. `first` and `last` are the new batch's sequences.
local function check_sequence(known, epoch, first, last, alone)
  if not known then
    if first ~= 0 and alone == '0' then return 'UNKNOWN_PRODUCER_ID' end
    return 'next', ''
  end
  local stored_epoch, batches_at, newest = string.match(known, '^(%-?%d+) %d+() %d+:(%d+):')
  stored_epoch = stored_epoch + 0
  if epoch == stored_epoch then
    if (newest + 1) % SEQUENCES == first then
      local find = string.find -- a plain search for the space before the fifth batch is faster than a pattern
      local space = batches_at
      for _ = 1, 4 do
        space = space and find(known, ' ', space + 1, true)
      end
      return 'next', string.sub(known, batches_at, space and space - 1)
    end
    for from, to, offset in string.gmatch(known, '(%d+):(%d+):(%d+)') do
      if tonumber(from) == first and tonumber(to) == last then return 'duplicate', tonumber(offset) end
    end
    return 'OUT_OF_ORDER_SEQUENCE_NUMBER'
  elseif epoch < stored_epoch then
    return 'INVALID_PRODUCER_EPOCH'
  elseif first ~= 0 then
    return 'OUT_OF_ORDER_SEQUENCE_NUMBER'
  end
  return 'next', ''
end

-- Returns whether a producer has written to a deleted topic with the same name.
local function wrote_before(producers, producer)
  return redis.call('HEXISTS', producers, 'before ' .. producer) == 1
end

-- Returns whether a mirror has written to the partition.
local function was_mirrored(producers)
  return redis.call('HEXISTS', producers, MIRROR) == 1
end

-- Returns the entry to store for a producer: its new batch, followed by `batches`. `now` and `offset` are strings.
local function producer_entry(epoch, now, batches, first, last, offset)
  local epoch_text = epoch == 0 and '0' or string.format('%d', epoch)
  local first_text = string.format('%d', first)
  local last_text = last == first and first_text or string.format('%d', last)
  return epoch_text .. ' ' .. now .. ' ' .. first_text .. ':' .. last_text .. ':' .. offset .. batches
end

-- Removes producers that have expired, and the oldest one if there are too many. It keeps those with an open
-- transaction (see lib/transactions.lua), and the mirror, whose entry shows which records of Kafka are not copied. Each
-- new producer checks only eight others, so no call scans the whole hash.
local function expire_producers(producers, now, expiration_s, producers_max)
  local some = redis.call('HRANDFIELD', producers, 8, 'WITHVALUES')
  local oldest, oldest_time
  for i = 1, #some, 2 do
    local time, state = string.match(some[i + 1], '^%-?%d+ (%d+) ?(%a*)')
    time = tonumber(time)
    if state ~= 'open' and some[i] ~= MIRROR then
      if time + expiration_s < now then
        redis.call('HDEL', producers, some[i])
      elseif not oldest_time or time < oldest_time then
        oldest, oldest_time = some[i], time
      end
    end
  end
  if not oldest then return end
  -- A Redis may lack HLEN. An error here would leave a batch half stored, and the partition would accept no other.
  local count = redis.pcall('HLEN', producers)
  if type(count) == 'number' and count >= tonumber(producers_max) then redis.call('HDEL', producers, oldest) end
end
