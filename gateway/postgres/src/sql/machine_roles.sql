-- Adds a role of `gateway setup` to its database's group, which has no rights. One line of
-- pg_hba.conf can then admit all machines. The group also outlives the schema, so an installation
-- after a restore finds the roles of the other machines.
do $lockd$
declare
  gateway name := current_setting('fence.gateway');
  machines name := 'fence_gateways_' || current_database();
  made text := 'made by gateway install';
begin
  if gateway !~ '{machine_role}' then return; end if;
  if to_regrole(quote_ident(machines)) is null then
    execute format('create role %I nologin', machines);
    execute format('comment on role %I is %L', machines, made);
  end if;
  if not pg_has_role(gateway, machines, 'member') then
    begin
      execute format('grant %I to %I', machines, gateway);
    exception when insufficient_privilege or internal_error then -- See join_owner.sql.
      raise exception '% may not add a member to the role % (%)', current_user, machines, sqlerrm
        using errcode = 'insufficient_privilege', hint = format('As the administrator who created '
          'that role, or as a superuser: grant %I to %I with admin option;', machines,
          current_user);
    end;
  end if;
end $lockd$;
