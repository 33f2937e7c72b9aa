-- witness_partition: raises the number of a writer in a leader epoch, and returns it. See lib/witnesses.lua.
--
-- Nothing is stored if `number` is 0, or if that epoch is over.
--
-- KEYS     state
-- ARGV     topic_id epoch:int writer number:int
-- RETURNS  stored_number
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic witnesses

local stored_topic_id = redis.call('HGET', state, 'id')
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
if number > 0 and is_in_epoch(state, epoch) then store_witness(state, epoch, writer, number) end
return read_witness(state, epoch, writer)
