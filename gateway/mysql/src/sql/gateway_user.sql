-- The account that the gateway logs in as. MySQL revokes the grants of the procedures that an
-- upgrade replaces. The grant of fence.identify comes last, so that no session is identified
-- meanwhile, and takes the fence for one without binding registrations.
{create_account}
//
grant execute on procedure fence.admit to {user}@'%'
//
grant execute on procedure fence.evict to {user}@'%'
//
grant execute on procedure fence.vouch to {user}@'%'
//
grant execute on procedure fence.vouch_for to {user}@'%'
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
grant execute on procedure fence.look_at_user to {user}@'%'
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
grant execute on procedure fence.look_at_keys to {user}@'%'
//
grant execute on procedure fence.look_at_cascading to {user}@'%'
//
grant execute on procedure fence.look_at_table_rights to {user}@'%'
//
grant execute on procedure fence.look_at_many to {user}@'%'
//
grant execute on procedure fence.end_abandoned to {user}@'%'
//
grant execute on procedure fence.list_connections to {user}@'%'
//
grant execute on procedure fence.end_older to {user}@'%'
//
grant execute on procedure fence.overtaken to {user}@'%'
//
grant execute on procedure fence.marks_of to {user}@'%'
//
grant execute on procedure fence.newest_marks to {user}@'%'
//
grant execute on procedure fence.look_at_revision to {user}@'%'
//
grant execute on procedure fence.look_at_cells to {user}@'%'
//
grant execute on procedure fence.record_cell to {user}@'%'
//
grant execute on procedure fence.record_replica to {user}@'%'
//
grant execute on procedure fence.look_at_replicas to {user}@'%'
//
grant execute on procedure fence.list_holders to {user}@'%'
//
grant execute on procedure fence.end_lost to {user}@'%'
//
-- The accounts of other gateways need these procedures too, and in MySQL have lost their grants if
-- the upgrade has replaced one. Without the right to list those accounts, each of the gateways
-- needs its own `install`. The accounts of `gateway setup` are found even without any grant.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
begin
  declare v_grant text;
  declare missing cursor for
    select concat('grant execute on procedure fence.', p.name, ' to ', quote(r.user), '@',
      quote(r.host))
      from mysql.user r join ({procedures}) p
     where (r.host = '%' and r.user regexp '{machine_role}'
         or exists (select 1 from mysql.procs_priv o where o.db = 'fence' and o.user = r.user
           and o.host = r.host and o.routine_name = 'overtaken'
           and find_in_set('Execute', o.proc_priv)))
       and not exists (select 1 from mysql.procs_priv o where o.db = 'fence' and o.user = r.user
         and o.host = r.host and o.routine_name = p.name)
     order by p.place;
  declare exit handler for not found, 1142 begin end;
  open missing;
  loop
    fetch missing into v_grant;
    set @fence_grant = v_grant;
    prepare fence_grant from @fence_grant;
    execute fence_grant;
    deallocate prepare fence_grant;
  end loop;
end
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
grant execute on procedure fence.identify to {user}@'%'
//
