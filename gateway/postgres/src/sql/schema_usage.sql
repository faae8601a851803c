-- Lets everybody look up names in the schema fence. Without that, tools that visit all tables by
-- name fail, such as vacuumdb and queries for table sizes.
--
-- The privileges on the tables and views then protect the passes alone. ALTER DEFAULT PRIVILEGES may
-- have granted some to applications, so only roles with their own right to the schema keep them.
do $lockd$ declare o record; begin
  for o in
    select distinct c.oid::regclass as name, coalesce(quote_ident(r.rolname), 'public') as grantee
      from pg_class c, aclexplode(c.relacl) a left join pg_roles r on r.oid = a.grantee
     where c.relnamespace = 'fence'::regnamespace and a.grantee <> c.relowner
       and (r.oid is null or not fence.has_own_usage(r.rolname))
  loop
    execute format('revoke all on %s from %s cascade', o.name, o.grantee);
  end loop;
end $lockd$;

-- The schema's owner has to be the grantor. The `install` of an earlier release, whose triggers rely
-- on a closed schema, could not revoke the right otherwise.
do $lockd$
declare
  own text := current_setting('role');
begin
  if has_schema_privilege('public', 'fence', 'usage') then return; end if;
  perform set_config('role', pg_get_userbyid(n.nspowner), true)
     from pg_namespace n where n.nspname = 'fence';
  grant usage on schema fence to public;
  perform set_config('role', own, true);
end $lockd$;
