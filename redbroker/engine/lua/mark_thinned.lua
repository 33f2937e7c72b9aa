-- mark_thinned: stores which records a thinning is about to delete, because the log start will not show it.
--
-- `thinned` is "<offset after the last deleted record>:<largest deleted timestamp>".
--
-- KEYS     state janitor
-- ARGV     topic_id holder lease_ms:int rid thinned
-- RETURNS  held
-- USES     allow_when_full lease

allow_when_full(janitor)
if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return 0 end
redis.call('HSET', state, 'thinned', thinned)
return 1
