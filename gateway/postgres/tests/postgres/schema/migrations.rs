//! The guide to migrations, run as it is written, with a lock service and `lockd lock`.

use std::fs;
use std::process::{Command, Stdio};

use gateway_fixtures::cell::bind;
use gateway_fixtures::production::search_path;
use gateway_fixtures::suite::outputs;
use gateway_fixtures::{Bed, Running, attempt, until};
use lockd::dev::DevCell;
use lockd_testbed::manual::block_with;

use super::{assert_no_problem, code, installed, rule, run, settings_with};

const GUIDE: &str = include_str!("../../../../../docs/gateway/migrations.md");

/// Builds a test database with the migration guide's guard rule, installed for a table that `app`
/// owns.
async fn guarded_bed() -> Bed {
    let bed = Bed::new().await;
    bed.sql("alter table orders owner to app").await;
    installed(&bed, block_with(GUIDE, "toml", "migration_lock")).await;
    bed
}

/// The guide's database, behind a gateway with a real cell, and a directory to run commands in.
struct Project {
    gateway: Running,
    bed: Bed,
    cell: DevCell,
}

impl Project {
    async fn new() -> Project {
        let (bed, cell) = (guarded_bed().await, DevCell::start(None).unwrap());
        let settings = settings_with(&bed, block_with(GUIDE, "toml", "migration_lock"));
        let settings = settings.with_server("fenced_users = ['app']");
        let gateway = bind(&settings.with_cell(&cell.gateway_config()).write(&bed.dir)).await;
        Project { gateway, bed, cell }
    }

    fn write(&self, name: &str, text: &str) {
        let file = self.bed.dir.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, text).unwrap();
        let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(file, executable).unwrap();
    }

    fn shell(&self, script: &str) -> Command {
        let tools = outputs("migrations").join("bin");
        let path = format!("{}:{}", tools.display(), search_path());
        let (port, database) = (&self.gateway.address.port().to_string(), &self.bed.database);
        let url = format!("postgresql+psycopg://app@127.0.0.1:{port}/{database}");
        let mut shell = Command::new("sh");
        shell
            .args(["-e", "-c", script])
            .current_dir(self.bed.dir.path());
        shell.env("LOCKD_CONFIG", self.cell.client_config());
        shell.envs([("PATH", &path), ("DATABASE_URL", &url)]);
        shell.envs([("PGPORT", port), ("PGDATABASE", database)]);
        shell.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "app")]);
        shell
    }

    /// Returns everything that a script prints, as an error if it fails.
    fn run(&self, script: &str) -> Result<String, String> {
        let output = self.shell(script).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }
}

#[tokio::test]
async fn a_migration_lock_covers_all_rows_and_is_fenced() {
    let bed = guarded_bed().await;
    let all = "update orders set v = 'migrated'";
    let gateways = [bed.gateway().await, bed.transaction_gateway(None).await];
    for (gateway, (token, refusal)) in gateways.iter().zip([(5, "ended"), (7, "FN001")]) {
        let worker = bed
            .holder(
                gateway.address,
                &[("orders/1", token), ("migrate/x", token)],
            )
            .await;
        assert_eq!(code(&worker, all).await, "FN002");
        let old = bed.holder(gateway.address, &[("migrate", token)]).await;
        run(&old, all).await;
        run(&old, "begin; truncate orders; rollback").await;
        // The migration's lock and a row's lock do not fence each other, so the worker can still
        // write.
        run(&worker, "update orders set v = 'worker' where id = 1").await;
        let new = bed.holder(gateway.address, &[("migrate", token + 1)]).await;
        assert_eq!(attempt(&old, all).await, refusal);
        assert_eq!(attempt(&old, "truncate orders").await, refusal);
        run(&new, all).await;
    }
}

#[tokio::test]
async fn a_table_lock_keeps_holders_of_rows_waiting() {
    let bed = guarded_bed().await;
    let (gateway, admin) = (bed.gateway().await, bed.admin().await);

    let migration = bed.holder(gateway.address, &[("migrate", 5)]).await;
    let worker = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    run(
        &migration,
        &format!("begin; {}", block_with(GUIDE, "sql", "lock table")),
    )
    .await;
    let migrating = async {
        let waits = "select from pg_stat_activity
            where datname = current_database() and wait_event = 'relation'";
        until(async || !admin.query(waits, &[]).await.unwrap().is_empty()).await;
        run(&migration, "update orders set v = 'migrated'; commit").await;
    };
    let work = "update orders set v = v || ', worked' where id = 1";
    tokio::join!(migrating, run(&worker, work));
    assert_eq!(bed.value("orders").await, "migrated, worked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_that_share_the_lock_wait_for_a_migration() {
    let project = Project::new().await;
    project.write(
        "work",
        "#!/bin/sh\npsql -c \"insert into orders select 42, min(v) from orders\"\n",
    );
    // The migration pauses until its standard input is closed.
    let migration = "\\! touch begun; cat\nupdate orders set v = 'migrated';\n";
    project.write("migration.sql", migration);
    let mut migration = project.shell(block_with(GUIDE, "sh", "migration.sql"));
    let mut migration = migration.stdin(Stdio::piped()).spawn().unwrap();
    until(async || project.bed.dir.path().join("begun").exists()).await;
    let mut worker = project
        .shell(block_with(GUIDE, "sh", "--shared"))
        .spawn()
        .unwrap();
    until(async || {
        project
            .run("lockd who migrate")
            .is_ok_and(|it| it.contains("shared"))
    })
    .await;
    drop(migration.stdin.take());
    assert!(migration.wait().unwrap().success());
    assert!(worker.wait().unwrap().success());
    let seen = project.bed.sql("select v from orders where id = 42").await;
    assert_eq!(seen, ["migrated"]);
}

#[tokio::test]
async fn a_key_column_changes_its_type_under_open_sessions() {
    let bed = Bed::new().await;
    let app = bed.bypass().await;
    let tables = "create table events (day int, id int) partition by list (day);
        create table events_1 partition of events for values in (1);
        create table events_2 partition of events for values in (2);
        insert into events values (1, 1)";
    run(&app, tables).await;
    let rules = rule("orders", "orders/{id}") + &rule("events", "orders/{id}");
    let config = installed(&bed, &rules).await;
    let gateway = bed.gateway().await;
    let holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let writes = "update orders set v = 'x' where id = 1; update events set day = 3 - day";
    run(&holder, writes).await;
    bed.sql("alter table orders alter id type bigint").await;
    run(&app, block_with(GUIDE, "sql", "alter id type")).await;
    assert_no_problem(&config).await;
    run(&holder, writes).await;
    assert_eq!(code(&holder, "update events set id = 2").await, "FN002");
}

const MANAGE: &str = r#"#!/usr/bin/env python
import os
import sys
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
"#;

const SETTINGS: &str = r#"import os
INSTALLED_APPS = ["store"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]},
}
"#;

/// A Django migration that takes over the table `orders`, adds a column, fills it in Python and by
/// a default, and widens the key.
const DJANGO_MIGRATION: &str = r#"from django.db import migrations, models
def fill(apps, editor):
    apps.get_model("store", "Order").objects.update(v="django")
class Migration(migrations.Migration):
    operations = [
        migrations.SeparateDatabaseAndState(state_operations=[migrations.CreateModel(
            "Order",
            [("id", models.IntegerField(primary_key=True)), ("v", models.TextField())],
            {"db_table": "orders"})]),
        migrations.AddField("Order", "note", models.TextField(null=True)),
        migrations.RunPython(fill),
        migrations.AlterField("Order", "note", models.TextField(default="none")),
        migrations.AlterField("Order", "id", models.BigIntegerField(primary_key=True)),
    ]
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs packages from PyPI"]
async fn django_and_yoyo_migrate_under_the_lock() {
    let project = Project::new().await;
    let prepare = format!(
        "cd '{}'; python3 -m venv .; bin/pip install -q Django==6.1.4 'psycopg[binary]==3.3.11' \
         yoyo-migrations==9.0.0",
        outputs("migrations").display()
    );
    project.run(&prepare).unwrap();
    project.write("manage.py", MANAGE);
    project.write("settings.py", SETTINGS);
    project.write("store/__init__.py", "");
    project.write("store/models.py", "");
    project.write("store/migrations/__init__.py", "");
    project.write("store/migrations/0001_note.py", DJANGO_MIGRATION);
    let refusal = project.run("./manage.py migrate").unwrap_err();
    assert!(refusal.contains("only under a lock"), "{refusal}");
    project.run(block_with(GUIDE, "sh", "manage.py")).unwrap();
    assert_eq!(project.bed.value("orders").await, "django");
    project
        .run("lockd lock migrate --login PGUSER -- ./manage.py migrate store zero --fake")
        .unwrap();
    project.bed.sql("alter table orders drop note").await;
    project
        .run("lockd lock migrate stock/migrate --login PGUSER -- ./manage.py migrate")
        .unwrap();

    project.write("migrations/0001.sql", "update orders set v = 'yoyo';");
    let yoyo = GUIDE
        .split('`')
        .find(|it| it.contains("yoyo apply"))
        .unwrap();
    project
        .run(&format!(
            "lockd lock migrate --login DATABASE_URL -- {yoyo}"
        ))
        .unwrap();
    assert_eq!(project.bed.value("orders").await, "yoyo");
}
