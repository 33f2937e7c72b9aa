-- claim_log: lets a mirror continue a log, and stops the mirror before it.
--
-- The batches of a mirror are those of an idempotent producer. Their sequence numbers are the offsets, so they can only
-- be stored at the log end. Each claim begins a new producer epoch: later batches of earlier mirrors are rejected.
--
-- `epoch` is that of the caller's last claim, or -1. If another mirror has claimed the log since then, it keeps it.
--
-- A claim with `is_last` ends the mirror of this log: all later claims and batches of mirrors are rejected.
--
-- KEYS     state producers
-- ARGV     topic_id epoch:int is_last:int
-- RETURNS  log_end producer_epoch
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID INVALID_PRODUCER_EPOCH
-- USES     reject wrong_topic producers

local EPOCHS = 32768

local id, log_end, is_finished = unpack(redis.call('HMGET', state, 'id', 'next', 'mirrored'))
if id ~= topic_id then return wrong_topic(id) end
local entry = redis.call('HGET', producers, MIRROR)
local stored_epoch = tonumber(entry and string.match(entry, '^%d+') or epoch)
local epochs_ahead = (stored_epoch - epoch) % EPOCHS -- epochs wrap around
local has_newer_claim = epoch >= 0 and epochs_ahead > 0 and epochs_ahead < EPOCHS / 2
if is_last == 0 and (is_finished or has_newer_claim) then
  return reject('INVALID_PRODUCER_EPOCH', 'another mirror copies this partition, or it is finished')
end
epoch = (stored_epoch + 1) % EPOCHS
if is_last == 1 then redis.call('HSET', state, 'mirrored', 1) end
if is_last == 1 and entry then
  -- Producers may have written already, so the entry must still show where the mirror ended.
  redis.call('HSET', producers, MIRROR, epoch .. string.match(entry, ' .*'))
else
  local last_sequence = (tonumber(log_end) - 1) % SEQUENCES
  local now_s = redis.call('TIME')[1]
  redis.call('HSET', producers, MIRROR, producer_entry(epoch, now_s, '', last_sequence, last_sequence, log_end))
end
return {tonumber(log_end), epoch}
