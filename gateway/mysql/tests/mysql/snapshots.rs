//! The pages that the fence's procedures read while an open snapshot keeps all deleted rows.

use std::collections::BTreeMap;

use gateway_fixtures::mysql::{MysqlBed, run_all, start_server};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

/// The flags in a registration's sequence number.
const BINDING: i64 = 2;
const RETAINING: i64 = BINDING | 4;

/// Calls the fence as a gateway does, and notes the fewest pages that each kind of call has read.
struct Caller {
    admin: Conn,
    boot: i64,
    /// The connections of two holders.
    holders: [u32; 2],
    /// The last token and sequence number, without its flags.
    serial: i64,
    pages: BTreeMap<&'static str, u64>,
}

/// Returns a lock name that is long, so that few rows fill a page.
fn name(prefix: &str, serial: i64) -> String {
    format!("{prefix}/{serial:0200}")
}

impl Caller {
    async fn reads(&mut self) -> u64 {
        let sql = "show global status like 'Innodb_buffer_pool_read_requests'";
        let row: Option<(String, u64)> = self.admin.query_first(sql).await.unwrap();
        row.unwrap().1
    }

    async fn call(&mut self, kind: &'static str, call: &str, expected: &str) {
        let before = self.reads().await;
        let first = |row: Row| row.get::<String, _>(0).unwrap();
        let answer = self.admin.query_map(format!("call fence.{call}"), first);
        assert_eq!(answer.await.unwrap().join(","), expected, "{kind}");
        let read = self.reads().await - before;
        let fewest = self.pages.entry(kind).or_insert(read);
        *fewest = read.min(*fewest);
    }

    fn next(&mut self, flags: i64) -> (i64, i64) {
        self.serial += 1;
        (self.serial, (3 << 61) + 8 * self.serial + flags)
    }

    fn request(&mut self, lock: &str) -> String {
        let (token, number) = self.next(BINDING);
        format!("{:020}{number:020}{token:020}{lock}\n", self.holders[0])
    }

    async fn single(&mut self, kind: &'static str, lock: &str, expected: &str) {
        let call = format!("admit_many('{}', {})", self.request(lock), self.boot);
        self.call(kind, &call, expected).await;
    }

    /// Builds the arguments with which a holder presents new tokens of two locks.
    fn set(&mut self, holder: usize, locks: [&str; 2], flags: i64) -> String {
        let ((token, number), id) = (self.next(flags), self.holders[holder]);
        let (locks, boot) = (locks.join("\n"), self.boot);
        format!("('{locks}', '{token},{token}', 2, {id}, {boot}, {number}, 0)")
    }

    async fn give_back(&mut self, kind: &'static str, holder: usize) {
        let (id, boot, number) = (self.holders[holder], self.boot, self.next(0).1);
        let call = format!("give_back({id}, {boot}, {number}, false)");
        self.call(kind, &call, "1").await;
    }

    /// Makes each kind of call once. The names `a/..` and `hot` sort before many deleted rows.
    async fn cycle(&mut self) {
        let [one, two, three, four] = ["a/1", "a/2", "a/3", "a/4"].map(|it| name(it, self.serial));
        let ([first, second], boot) = (self.holders, self.boot);
        let poll = format!("overtaken('[[{first},{boot}]]')");
        self.single("a new lock", &one, "o").await;
        self.single("a known lock", "hot", "a").await;
        self.call("the poll", &poll, "").await;
        self.single("a release in a batch", "", "o").await;
        self.call("the poll after a release", &poll, "1").await;

        let set = format!("admit{}", self.set(0, [&one, "hot"], BINDING));
        self.call("a first set", &set, "advanced").await;
        let set = format!("admit{}", self.set(0, [&two, "hot"], BINDING));
        self.call("a replacing set", &set, "advanced").await;
        let set = format!("admit{}", self.set(0, [&three, "hot"], RETAINING));
        self.call("a retaining set", &set, "advanced").await;
        let set = format!("admit_more{}", self.set(0, [&three, &four], RETAINING));
        self.call("an added set", &set, "advanced").await;
        self.call("the poll of sets", &poll, "").await;

        let successor = format!("admit{}", self.set(1, [&two, "hot"], BINDING));
        self.call("a waiting successor", &successor, "busy").await;
        let wait = format!("end_older('hot', '{}', 1, {second}, false)", self.serial);
        self.call("the search for older holders", &wait, "1").await;
        self.call("the poll with a successor", &poll, "1,1").await;
        self.give_back("a release of sets", 0).await;
        self.call("an admitted successor", &successor, "ok").await;
        let stale = format!("admit('hot', '1', 1, {second}, {boot}, 1, 0)");
        self.call("a stale ticket", &stale, "stale").await;
    }

    /// Leaves the deleted rows of about so many thousand locks, and as many handovers of one lock.
    async fn use_locks(&mut self, thousands: i64) {
        let (id, from) = (self.holders[0], self.serial);
        self.serial += 1000 * thousands;
        let numbers = format!(
            "(with recursive d (n) as (select 0 union all select n + 1 from d where n < 99)
              select {from} + 100 * a.n + b.n as n from d a, d b where a.n < 10 * {thousands}) t"
        );
        let padded = "lpad(n, 200, '0')";
        let long = format!("concat(prefix, {padded})");
        let prefixes = "(select 'b/' as prefix union select 'z/') p";
        let statements: [&str; 5] = [
            &format!("insert into fence.held select {id}, {long}, n from {numbers}, {prefixes}"),
            &format!("insert into fence.held select 1000000 + n, 'hot', n from {numbers}"),
            &format!("insert into fence.added select {id}, n, n, 0, {padded} from {numbers}"),
            "delete from fence.held where connection <> 0",
            "delete from fence.added",
        ];
        run_all(&mut self.admin, &statements).await;
        // Real admissions, in case they leave deleted rows in another table.
        for _ in 0..thousands {
            let names: Vec<_> = (0..100).map(|n| name("c", self.serial + n)).collect();
            let requests: String = names.iter().map(|lock| self.request(lock)).collect();
            let call = format!("call fence.admit_many('{requests}', {})", self.boot);
            run_all(&mut self.admin, &[&call]).await;
        }
        self.give_back("the last release", 0).await;
    }

    async fn measure(&mut self) -> BTreeMap<&'static str, u64> {
        self.pages.clear();
        for _ in 0..4 {
            self.cycle().await;
        }
        self.pages.clone()
    }
}

#[tokio::test]
async fn no_call_reads_more_pages_as_more_locks_are_used() {
    let bed = MysqlBed::on(start_server(&["--innodb-stats-auto-recalc=0"]).into()).await;
    let (mut backup, holders) = (bed.admin().await, [bed.bypass().await, bed.bypass().await]);
    let mut caller = Caller {
        admin: bed.admin().await,
        boot: bed.boot().await,
        holders: holders.each_ref().map(Conn::id),
        serial: 10,
        pages: BTreeMap::new(),
    };
    caller.single("the first ticket", "hot", "o").await;
    caller.give_back("the first release", 0).await;
    run_all(&mut backup, &["start transaction with consistent snapshot"]).await;
    caller.use_locks(1).await;
    let few = caller.measure().await;
    caller.use_locks(8).await;
    let many = caller.measure().await;
    eprintln!("pages after 2,000 locks: {few:#?}\nafter 18,000: {many:#?}");
    // A deeper index adds a page to each of its searches. The fixed bound finds the table scans
    // that the optimiser chooses only while it takes a table for small.
    for (kind, few) in few {
        let many = many[kind];
        assert!(many <= few * 3 / 2 + 5, "{kind}: {few}, then {many}");
        assert!(few < 500, "{kind}: {few}");
    }
}
