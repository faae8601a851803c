-- Keeps an administrator that is not a superuser in control after an upgrade to PostgreSQL 16 or
-- later. There, CREATEROLE covers only the roles on which its holder has ADMIN OPTION. The server
-- gives that to the creator of a role, but pg_upgrade gives it to nobody.
--
-- Before PostgreSQL 16, a direct grant would also let the administrator inherit the rights of
-- fence_owner, and its pg_dump read the passes. So the grant goes through a role with NOINHERIT.
do $lockd$
declare
  made text := 'made by gateway install';
  role name;
begin
  if current_setting('server_version_num')::int >= 160000 or not exists (
    select from pg_roles r where r.rolname = current_user and r.rolcreaterole and not r.rolsuper)
  then
    return;
  end if;
  if to_regrole('fence_admin_option') is null then
    create role fence_admin_option nologin noinherit;
    execute format('comment on role fence_admin_option is %L', made);
  end if;
  for role in
    select r.rolname from pg_roles r
     where (r.rolname = 'fence_owner' or r.rolname in (current_setting('fence.gateway')::name,
               ('fence_gateways_' || current_database())::name)
             and shobj_description(r.oid, 'pg_authid') = made)
       and not r.rolsuper and not pg_has_role(r.oid, current_user, 'member')
       and not pg_has_role('fence_admin_option', r.oid, 'member with admin option')
  loop
    execute format('grant %I to fence_admin_option with admin option', role);
  end loop;
  if not pg_has_role('fence_admin_option', 'member')
     and not pg_has_role('fence_admin_option', current_user, 'member')
  then
    grant fence_admin_option to current_user with admin option;
  end if;
end $lockd$;
