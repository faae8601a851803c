-- The servers that have had a replica, which turns `failover` on by default. Any row counts, so a
-- promoted replica inherits the fact. Each server adds only its own, so no two changes conflict.
create table if not exists fence.replicated (
  server varbinary(300) not null primary key
) engine = InnoDB
//

-- Sets the evidence of a replica, as net/topology/failover.rs names it. A server that has a source,
-- even a stopped one, counts as 'recorded', so that it never gets a transaction of its own.
create or replace definer = fence_owner@localhost procedure fence.find_replicas(
    out evidence varchar(10))
  reads sql data sql security definer
finding: begin
  declare found bigint;
  declare has_process boolean;
  set evidence = 'recorded';
  select count(*) into found from fence.replicated;
  if found > 0 then leave finding; end if;
  /*M! select @@global.gtid_slave_pos <> '' or count(*) > 0 into found
    from information_schema.processlist pr
   where pr.user = 'system user' and pr.command like 'Slave%' */
  /*!80000 select count(*) into found
    from performance_schema.replication_connection_configuration */;
  if found > 0 then leave finding; end if;

  set evidence = 'unrecorded';
  select count(*) into found from information_schema.processlist pr
   where pr.command like 'Binlog Dump%';
  if found > 0 then leave finding; end if;
  -- Count the replicas that have connected since the server's start, while no gateway looked.
  /*M! select count(*) into found from information_schema.global_status g
   where g.variable_name = 'SLAVE_CONNECTIONS' and g.variable_value <> '0' */
  /*!80000 select count(*) into found
    from performance_schema.events_statements_summary_global_by_event_name e
   where e.event_name in ('statement/com/Register Replica', 'statement/com/Register Slave')
     and e.count_star > 0 */;
  if found > 0 then leave finding; end if;

  -- Without PROCESS, the list of connections silently lacks the replicas.
  call fence.test_process(has_process);
  set evidence = if(has_process, 'absent', 'unknown');
end
//

-- Returns the evidence of a replica, or NULL without a binary log. Every probe calls this.
create or replace definer = fence_owner@localhost procedure fence.look_at_replicas()
  reads sql data sql security definer
begin
  declare evidence varchar(10);
  if @@global.log_bin then call fence.find_replicas(evidence); end if;
  select evidence;
end
//

-- Records a replica that the server shows, or that the caller has seen earlier. Checks the server's
-- role itself, because a load balancer may have led the caller to another server than its probes.
-- Under READ COMMITTED the change is logged as a row, which replicas filter like the marks.
create or replace definer = fence_owner@localhost procedure fence.record_replica(was_seen boolean)
  modifies sql data sql security definer
begin
  declare evidence varchar(10);
  declare v_server varbinary(300);
  set session innodb_lock_wait_timeout = 1;
  set transaction isolation level read committed;
  start transaction;
  if @@global.log_bin and concat(@@global.read_only) in ('0', 'OFF') then
    call fence.find_replicas(evidence);
  end if;
  if evidence = 'unrecorded' or evidence = 'absent' and was_seen then
    select fence.here() into v_server;
    insert into fence.replicated values (v_server) on duplicate key update server = v_server;
  end if;
  commit;
end
//
-- The replica may be gone when the first gateway looks.
call fence.record_replica(false)
//
