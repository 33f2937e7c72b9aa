-- confirm_erasure: changes nothing. A replica that acknowledges it has all earlier writes of its master.
--
-- KEYS     state
-- RETURNS  done
-- USES     write_for_wait

write_for_wait(state)
return 1
