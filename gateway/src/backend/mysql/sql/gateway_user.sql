-- The account that the gateway logs in as.
create user if not exists {user}@'%'{identified}
//
grant execute on procedure fence.admit to {user}@'%'
//
grant execute on procedure fence.evict to {user}@'%'
//
grant execute on procedure fence.clear_way to {user}@'%'
//
grant execute on procedure fence.vouch to {user}@'%'
//
grant execute on procedure fence.give_back to {user}@'%'
//
-- MySQL lists prepared XA transactions only to accounts with this privilege.
/*M! do 0 */ /*!80000 grant xa_recover_admin on *.* to {user}@'%' */
//
grant execute on procedure fence.begin_era to {user}@'%'
//
grant execute on procedure fence.set_horizon to {user}@'%'
//
grant execute on procedure fence.seed to {user}@'%'
//
grant execute on procedure fence.retire to {user}@'%'
//
grant execute on procedure fence.is_behind to {user}@'%'
//
grant execute on procedure fence.marks to {user}@'%'
//
grant execute on procedure fence.highest to {user}@'%'
//
grant execute on procedure fence.look_at_server to {user}@'%'
//
grant execute on procedure fence.look_at_rights to {user}@'%'
//
grant execute on procedure fence.look_at_guarded to {user}@'%'
//
grant execute on procedure fence.look_at_table to {user}@'%'
//
grant execute on procedure fence.look_at_cascades to {user}@'%'
//
grant execute on procedure fence.check_column to {user}@'%'
//
grant execute on procedure fence.admit_more to {user}@'%'
//
grant execute on procedure fence.is_writing to {user}@'%'
//
grant execute on procedure fence.look_at_schemas to {user}@'%'
//
grant execute on procedure fence.look_at_column to {user}@'%'
//
grant execute on procedure fence.look_at_logins to {user}@'%'
//
grant execute on procedure fence.admit_many to {user}@'%'
//
grant execute on procedure fence.marks_after to {user}@'%'
//
grant execute on procedure fence.raise_horizon to {user}@'%'
//
grant execute on procedure fence.remove_marks to {user}@'%'
//
grant execute on procedure fence.remove_orphans to {user}@'%'
//
grant execute on procedure fence.check_kept to {user}@'%'
//
grant execute on procedure fence.look_at_keys to {user}@'%'
//
grant execute on procedure fence.look_at_cascading to {user}@'%'
//
grant execute on procedure fence.look_at_table_rights to {user}@'%'
//
grant execute on procedure fence.end_older to {user}@'%'
//
grant execute on procedure fence.overtaken to {user}@'%'
//
grant execute on procedure fence.marks_of to {user}@'%'
//
grant execute on procedure fence.newest_marks to {user}@'%'
//
-- MySQL revokes the grants of the procedures that an upgrade replaces. This one comes last, so that
-- no session is identified meanwhile, and takes the fence for one without binding registrations.
grant execute on procedure fence.identify to {user}@'%'
//
