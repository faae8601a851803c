//! Tests of `docs/gateway/zookeeper.md`: the holders in these tests use its Java code, and its
//! Python code and its remedy after a restore are run as written.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use gateway_fixtures::scenarios::commands::succeed;
use gateway_fixtures::zookeeper::Zookeeper;
use gateway_fixtures::{Database, Fixture, login};
use lockd_testbed::manual::blocks;

use crate::lock_service::writers::{Writer, assert_refused};

const GUIDE: &str = include_str!("../../../../docs/gateway/zookeeper.md");

/// Returns the guide's only code block in this language under a heading.
fn documented(heading: &str, language: &str) -> &'static str {
    let [block] = blocks(GUIDE, heading, language).try_into().expect(heading);
    block
}

#[test]
fn the_guides_java_is_what_the_holders_use() {
    const PROGRAM: &str = include_str!("../../drivers/java/Locks.java");
    let class = documented("### In Java", "java");
    assert!(PROGRAM.contains(class), "the guide has another class");
}

#[test]
fn the_guides_user_name_is_a_login() {
    let user = documented("## Logins", "text").trim();
    assert_eq!(user, login(&[("orders/42", 4_294_967_301)], "app"));
}

#[tokio::test(flavor = "multi_thread")]
async fn python_in_the_guide_builds_a_valid_ticket() {
    let (zookeeper, bed) = (Zookeeper::start(), Fixture::new(Database::Postgres).await);
    let gateway = zookeeper.serve(bed.settings(), &bed.dir);
    // The lock's node has an unrelated child with a lower number than the holder's. kazoo accepts
    // a path that is not normalised.
    let program = format!(
        "{}\nimport time\nfrom kazoo.client import KazooClient\n\
         client = KazooClient(hosts='{}')\nclient.start()\n\
         client.ensure_path('/orders/1/0000000000')\nlock = client.Lock('orders//1/')\n\
         lock.acquire()\nprint(ticket(lock), flush=True)\ntime.sleep(600)\n",
        documented("### In Python", "python"),
        zookeeper.address()
    );
    // Use Debian's Python, which can import the packages that Debian installs.
    let mut holder = Command::new("/usr/bin/python3")
        .args(["-c", &program])
        .stdout(Stdio::piped())
        .spawn()
        .expect("kazoo is needed: run `apt-get install python3-kazoo`");
    let mut ticket = String::new();
    let said = holder.stdout.take().unwrap();
    BufReader::new(said).read_line(&mut ticket).unwrap();
    let mut app = Writer::connect(&bed, gateway.address).await;
    let presented = app.show(ticket.trim()).await;
    holder.kill().unwrap();
    holder.wait().unwrap();
    presented.unwrap();
    app.write().await.unwrap();
    for path in [
        "/orders/1//",
        "//orders/1/",
        "/orders/./1/",
        "/x/../orders/1/",
        "/\u{e000}/",
    ] {
        let malformed = ticket.trim().replace("/orders/1/", path);
        assert_refused(app.show(&malformed).await, "FN003", "normalised path");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_remedy_repairs_a_rolled_back_ensemble() {
    let (mut zookeeper, bed) = (Zookeeper::start(), Fixture::new(Database::Postgres).await);
    // A restart raises ZooKeeper's leader epoch, as if there had been other leaders since the
    // backup.
    zookeeper.stop();
    zookeeper.run();
    let gateway = zookeeper.serve(bed.settings(), &bed.dir);
    let mut app = Writer::connect(&bed, gateway.address).await;
    let before = zookeeper.lock("before", "orders/1");
    app.show(&before.ticket).await.unwrap();
    zookeeper.roll_back();
    let again = zookeeper.lock("again", "orders/1");
    assert!(again.czxid() < before.czxid());
    let presented = app.show(&again.ticket).await;
    assert_refused(presented, "FN004", "raise its epoch above 2");
    // A second gateway does not know that ZooKeeper was rolled back, but the database's mark still
    // refuses the lower token.
    let other = zookeeper.serve(bed.settings(), &bed.dir);
    let mut other = Writer::connect(&bed, other.address).await;
    let presented = other.show(&again.ticket).await;
    assert_refused(presented, "FN001", &format!("needs {}", before.czxid()));

    zookeeper.stop();
    let remedy = documented("## Restoring ZooKeeper", "sh");
    let data = zookeeper.data().display().to_string();
    let remedy = remedy.replace("/var/lib/zookeeper", &data);
    succeed(Command::new("sh").args(["-e", "-c", &remedy]));
    zookeeper.run();
    let holder = zookeeper.lock("holder", "orders/2");
    assert!(holder.czxid() > before.czxid());
    app.show(&holder.ticket).await.unwrap();
}
