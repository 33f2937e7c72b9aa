-- compact_write: appends batches to the compacted stream, under the IDs that they have in the log.
--
-- `after` is the last ID of the compacted stream, or empty if there is none. A call without batches only renews the
-- lease.
--
-- KEYS     state janitor compacted
-- ARGV     topic_id holder lease_ms:int rid after
-- REST     id batch
-- RETURNS  held
-- USES     lease copy_tail

if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return 0 end
if #ARGV >= REST then
  local last = stream_end(compacted)
  if last == ARGV[#ARGV - 1] then return 1 end -- this call was sent twice
  if last ~= after then return 0 end
  for i = REST, #ARGV, 2 do redis.call('XADD', compacted, ARGV[i], 'b', ARGV[i + 1]) end
end
return 1
