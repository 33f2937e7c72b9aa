-- witness_topic: remembers the id of a topic if that exists, and returns whether the id is remembered.
--
-- The id stays when the topic is deleted. So if it is missing, Redis has gone back. Of too many, those are dropped that
-- were asked for longest ago.
--
-- KEYS     topics witnessed
-- ARGV     name topic_id
-- RETURNS  is_remembered
-- USES     clock allow_when_full

local WITNESSED_MAX = 10000

local stored_topic = redis.call('HGET', topics, name)
local exists = stored_topic and cjson.decode(stored_topic).id == topic_id
if not exists and not redis.call('ZSCORE', witnessed, topic_id) then return 0 end
allow_when_full(topics)
redis.call('ZADD', witnessed, string.format('%.0f', clock()), topic_id)
local surplus = redis.call('ZRANGE', witnessed, 0, -WITNESSED_MAX - 1)
if #surplus > 0 then redis.call('ZREM', witnessed, unpack(surplus)) end
return 1
