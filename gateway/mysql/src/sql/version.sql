-- Up to 0.6.0, the owner ended connections itself. Its routines need that right until all of them
-- are replaced.
/*M! do 0 */ /*!80000 revoke connection_admin on *.* from fence_owner@localhost */
//
-- Drops the routines of earlier fences, after their callers have been replaced.
drop procedure if exists fence.check_kept
//
drop procedure if exists fence.clear_way
//
drop procedure if exists fence.look_at_cascades
//
drop procedure if exists fence.raise_floor
//
drop function if exists fence.is_keepable
//
drop function if exists fence.rules
//
-- Returns the fence's revision, and whether its routines can write on a read-only server. The
-- `install` of 0.6.0 grants that right again, and leaves this procedure alone. The third column
-- says whether they have PROCESS.
create or replace definer = fence_owner@localhost procedure fence.look_at_revision()
  reads sql data sql security definer
begin
  declare has_process boolean;
  call fence.test_process(has_process);
  select {revision}, /*M! false */ /*!80000 exists (select 1 from mysql.global_grants g
    where g.user = 'fence_owner' and g.host = 'localhost' and g.priv = 'CONNECTION_ADMIN') */,
    has_process;
end
//
-- Records the fence's new version number, after all routines of that version are installed.
drop procedure if exists fence.upgrade
//
create procedure fence.upgrade() modifies sql data sql security invoker
  if not exists (select 1 from information_schema.tables t where t.table_schema = 'fence'
      and t.table_name = 'floor' and t.table_comment = '{version}') then
    alter table fence.floor comment = '{version}';
  end if
//
call fence.upgrade()
//
drop procedure fence.upgrade
//
