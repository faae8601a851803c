-- The list of the cells whose gateways have admitted a holder. No admission depends on it.
create table if not exists fence.cells (
  id varbinary(32) not null primary key
) engine = InnoDB
//

create or replace definer = fence_owner@localhost procedure fence.look_at_cells()
  reads sql data sql security definer
  select c.id from fence.cells c order by c.id
//

-- Under READ COMMITTED a change is logged as a row, which replicas filter like the marks.
create or replace definer = fence_owner@localhost procedure fence.record_cell(p_id varbinary(32))
  modifies sql data sql security definer
begin
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  insert into fence.cells values (p_id) on duplicate key update id = p_id;
  commit;
end
//

-- Removes a retired cell from the list, for administrators.
create or replace definer = fence_owner@localhost procedure fence.forget_cell(p_id varbinary(32))
  modifies sql data sql security definer
begin
  set transaction isolation level read committed;
  start transaction;
  delete from fence.cells where id = p_id;
  commit;
end
//
