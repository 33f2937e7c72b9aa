-- tier_renew: renews the lease of a partition. `held` is 0 if it is lost.
--
-- KEYS     state janitor
-- ARGV     topic_id holder lease_ms:int rid
-- RETURNS  held
-- USES     lease allow_when_full

allow_when_full(state)
return renew_lease(state, janitor, topic_id, holder, lease_ms, rid) and 1 or 0
