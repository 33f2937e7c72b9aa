-- renew_lease: renews the lease of a compaction. Returns false if its holder has lost it.
--
-- Each compaction uses a new holder name, so the name is also the fencing token.
--
-- If the replication id has changed, earlier steps of the compaction may be missing on this master: the lease is
-- lost.
--
-- USES     clock lease leader_epoch
local function renew_lease(state, janitor, topic_id, holder, lease_ms, rid)
  if redis.call('HGET', state, 'id') ~= topic_id then return false end
  if redis.call('HGET', janitor, 'holder') ~= holder then return false end
  if replication_id(replication_info()) ~= rid then return false end
  store_lease(janitor, holder, clock() + lease_ms)
  return true
end
