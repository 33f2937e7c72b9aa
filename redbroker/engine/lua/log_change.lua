-- log_change: keeps a note for the audit log about a change that another call has stored.
--
-- KEYS     unlogged changes
-- ARGV     others_max note
-- RETURNS  done
-- USES     keep_note

keep_note(unlogged, changes, others_max, note)
return 1
