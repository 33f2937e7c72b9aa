-- announce_confirmed: keeps a promise of append.lua. It publishes that the replicas have the log up to `log_end`.
--
-- KEYS     tail
-- ARGV     topic_id leader_epoch log_end written
-- RETURNS  subscriber_count
-- USES     announce

return announce(tail, 'confirmed ' .. topic_id .. ' ' .. leader_epoch .. ' ' .. log_end, written)
