-- pinned_epoch: returns the leader epoch to which a batch is pinned, or nil. Only in that epoch may it be stored.
--
-- So a sender that has checked a partition knows that no restart or failover lies between its check and its batch.
-- The batch has the epoch minus 2^31 in the place of its leader epoch. Kafka's clients have -1 or 0 there.
local function pinned_epoch(batch)
  local first_byte = string.byte(batch, 13)
  if first_byte < 128 or first_byte == 255 then return nil end
  local stored = struct.unpack('>i4', batch, 13)
  return stored + 2147483648
end
