//! `LockGuard::begin` behaves alike with every library, version and server.

use std::error::Error;
use std::future::poll_fn;
use std::task::Poll;

use lockd_client::{BeginError, ErrorKind, FenceRefusal, LockGuard, LostReason, Mode};
use lockd_testkit::TestCell;

use crate::bed::Bed;

type Failure = Box<dyn Error + Send + Sync>;

/// A program's error that hides the library's own, and exposes only its source.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Transparent(Failure);

/// A database library, as a job uses it.
trait Library: Clone + Send + Sync + 'static {
    fn connect(url: &str) -> impl Future<Output = Self> + Send;

    /// Inserts an order in a fenced transaction, and awaits `pause` before the commit.
    fn insert(
        &self,
        guard: &LockGuard,
        id: i32,
        pause: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Inserts an order in a serializable transaction that the job has begun itself.
    fn insert_serializable(
        &self,
        guard: &LockGuard,
        id: i32,
    ) -> impl Future<Output = Result<(), Failure>> + Send;

    fn orders(&self) -> impl Future<Output = Vec<i32>> + Send;
}

const ORDERS: &str = "SELECT id FROM orders ORDER BY id";
const POSTGRES_INSERT: &str = "INSERT INTO orders (id) VALUES ($1)";
const MYSQL_INSERT: &str = "INSERT INTO orders (id) VALUES (?)";
const POSTGRES_SERIALIZABLE: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE";
const MYSQL_SERIALIZABLE: &str = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; BEGIN";

macro_rules! sqlx_library {
    ($sqlx:ident::$pool:ident, $insert:ident, $serializable:ident) => {
        impl Library for $sqlx::$pool {
            async fn connect(url: &str) -> Self {
                $sqlx::$pool::connect(url).await.expect("a login")
            }

            async fn insert(
                &self,
                guard: &LockGuard,
                id: i32,
                pause: impl Future<Output = ()> + Send,
            ) -> Result<(), Failure> {
                let mut transaction = guard.begin(self).await?;
                let insert = $sqlx::query($insert).bind(id);
                insert.execute(&mut *transaction).await?;
                pause.await;
                Ok(transaction.commit().await?)
            }

            async fn insert_serializable(&self, guard: &LockGuard, id: i32) -> Result<(), Failure> {
                let mut connection = self.acquire().await?;
                guard.begin(&mut connection).await?.rollback().await?;
                guard.begin(&mut *connection).await?.rollback().await?;
                let mut transaction = guard.begin(self.begin_with($serializable).await?).await?;
                let insert = $sqlx::query($insert).bind(id);
                insert.execute(&mut *transaction).await?;
                Ok(transaction.commit().await?)
            }

            async fn orders(&self) -> Vec<i32> {
                let orders = $sqlx::query_scalar(ORDERS).fetch_all(self).await;
                orders.expect("readable")
            }
        }
    };
}

sqlx_library!(sqlx::PgPool, POSTGRES_INSERT, POSTGRES_SERIALIZABLE);
sqlx_library!(sqlx09::PgPool, POSTGRES_INSERT, POSTGRES_SERIALIZABLE);
sqlx_library!(sqlx::MySqlPool, MYSQL_INSERT, MYSQL_SERIALIZABLE);
sqlx_library!(sqlx09::MySqlPool, MYSQL_INSERT, MYSQL_SERIALIZABLE);

/// tokio-postgres has no pool, so each operation connects to this URL.
#[derive(Clone)]
struct TokioPostgres(String);

impl TokioPostgres {
    async fn client(&self) -> tokio_postgres::Client {
        let connected = tokio_postgres::connect(&self.0, tokio_postgres::NoTls).await;
        let (client, connection) = connected.expect("a login");
        tokio::spawn(connection);
        client
    }
}

impl Library for TokioPostgres {
    async fn connect(url: &str) -> Self {
        TokioPostgres(url.to_owned())
    }

    async fn insert(
        &self,
        guard: &LockGuard,
        id: i32,
        pause: impl Future<Output = ()> + Send,
    ) -> Result<(), Failure> {
        let mut client = self.client().await;
        let transaction = guard.begin(&mut client).await?;
        transaction.execute(POSTGRES_INSERT, &[&id]).await?;
        pause.await;
        Ok(transaction.commit().await?)
    }

    async fn insert_serializable(&self, guard: &LockGuard, id: i32) -> Result<(), Failure> {
        let mut client = self.client().await;
        let level = tokio_postgres::IsolationLevel::Serializable;
        let begun = client.build_transaction().isolation_level(level).start();
        let transaction = guard.begin(begun.await?).await?;
        transaction.execute(POSTGRES_INSERT, &[&id]).await?;
        Ok(transaction.commit().await?)
    }

    async fn orders(&self) -> Vec<i32> {
        let rows = self.client().await.query(ORDERS, &[]).await;
        Vec::from_iter(rows.expect("readable").iter().map(|row| row.get(0)))
    }
}

#[tokio::test]
async fn every_library_is_fenced_in_postgres() {
    let bed = Bed::postgres().await;
    check::<sqlx::PgPool>(&bed, 100).await;
    check::<sqlx09::PgPool>(&bed, 200).await;
    check::<TokioPostgres>(&bed, 300).await;
}

#[tokio::test]
async fn every_library_is_fenced_in_mariadb() {
    let bed = Bed::mariadb().await;
    check::<sqlx::MySqlPool>(&bed, 100).await;
    check::<sqlx09::MySqlPool>(&bed, 200).await;
}

/// Drops a future when it is pending after this many wake-ups. Returns whether it has finished.
async fn cancel_after(mut wakeups: i32, mut future: impl Future + Unpin) -> bool {
    poll_fn(|cx| match std::pin::Pin::new(&mut future).poll(cx) {
        Poll::Ready(_) => Poll::Ready(true),
        Poll::Pending if wakeups == 0 => Poll::Ready(false),
        Poll::Pending => {
            wakeups -= 1;
            Poll::Pending
        }
    })
    .await
}

/// Cancels `begin` at each of its waits. The pool's next user must not be left in a transaction.
macro_rules! check_cancellations {
    ($bed:expr, $sqlx:ident::$server:ident, $insert:ident, $id:literal) => {
        let options = $sqlx::pool::PoolOptions::<$sqlx::$server>::new().max_connections(1);
        let pool = options.connect(&$bed.fenced).await.expect("a login");
        let direct = <$sqlx::Pool<$sqlx::$server> as Library>::connect(&$bed.direct).await;
        let client = $bed.client().await;
        let guard = client.lock("job").await.expect("free");
        for wakeups in 0.. {
            let has_finished = cancel_after(wakeups, guard.begin(&pool)).await;
            let insert = $sqlx::query($insert).bind($id + wakeups);
            insert.execute(&pool).await.expect("inserted");
            let is_stored = direct.orders().await.contains(&($id + wakeups));
            assert!(is_stored, "after {wakeups} wake-ups");
            if has_finished {
                break;
            }
        }
        guard.release().await.expect("released");
    };
}

#[tokio::test]
async fn a_cancelled_begin_leaves_no_transaction_in_a_postgres_pool() {
    let bed = Bed::postgres().await;
    check_cancellations!(bed, sqlx::Postgres, POSTGRES_INSERT, 100);
    check_cancellations!(bed, sqlx09::Postgres, POSTGRES_INSERT, 200);
}

#[tokio::test]
async fn a_cancelled_begin_leaves_no_transaction_in_a_mariadb_pool() {
    let bed = Bed::mariadb().await;
    check_cancellations!(bed, sqlx::MySql, MYSQL_INSERT, 100);
    check_cancellations!(bed, sqlx09::MySql, MYSQL_INSERT, 200);
}

/// Runs all checks with one library. Each inserts orders from an id of its own.
async fn check<L: Library>(bed: &Bed, id: i32) {
    let (fenced, direct) = (L::connect(&bed.fenced).await, L::connect(&bed.direct).await);
    Box::pin(a_holder_commits_in_a_spawned_task(bed, &fenced, id)).await;
    Box::pin(no_transaction_begins_unfenced(
        bed,
        &fenced,
        &direct,
        id + 10,
    ))
    .await;
    Box::pin(a_stale_transaction_cannot_commit(bed, &fenced, id + 20)).await;
    Box::pin(a_refusal_reveals_an_unnoticed_loss(bed, &fenced, id + 30)).await;
    Box::pin(the_test_kit_needs_no_gateway(&direct, id + 40)).await;
    let stored = direct.orders().await.into_iter().map(|order| order - id);
    let stored = Vec::from_iter(stored.filter(|order| *order >= 0));
    assert_eq!(stored, [0, 1, 21, 30, 40]);
}

async fn insert(library: &impl Library, guard: &LockGuard, id: i32) -> Result<(), Failure> {
    library.insert(guard, id, async {}).await
}

async fn refused(library: &impl Library, guard: &LockGuard, id: i32) -> BeginError {
    let error = insert(library, guard, id).await.expect_err("refused");
    *error.downcast().expect("an error of `begin`")
}

async fn a_holder_commits_in_a_spawned_task(bed: &Bed, fenced: &impl Library, id: i32) {
    let (client, fenced) = (bed.client().await, fenced.clone());
    let job = tokio::spawn(async move {
        let wants = [("prices", Mode::Shared), ("job", Mode::Exclusive)];
        let guard = client.all_of(wants).await?;
        insert(&fenced, &guard, id).await?;
        fenced.insert_serializable(&guard, id + 1).await?;
        let duplicate = insert(&fenced, &guard, id).await.expect_err("a duplicate");
        assert!(!guard.is_lost_after(duplicate.as_ref()), "{duplicate}");
        guard.release().await?;
        Ok::<_, Failure>(())
    });
    job.await.expect("no panic").expect("committed");
}

async fn no_transaction_begins_unfenced<L: Library>(bed: &Bed, fenced: &L, direct: &L, id: i32) {
    let client = bed.client().await;
    let guard = client.lock("job").await.expect("free");
    let error = refused(direct, &guard, id).await;
    assert!(matches!(error, BeginError::NoGateway), "{error}");
    assert!(!error.is_lost() && !guard.is_lost_after(&error));
    for builder in [client.lock("a").shared(), client.lock("b").without_ticket()] {
        let error = refused(fenced, &builder.await.expect("free"), id).await;
        assert!(matches!(error, BeginError::NoTicket), "{error}");
    }
}

async fn a_stale_transaction_cannot_commit(bed: &Bed, fenced: &impl Library, id: i32) {
    let (client, successor) = (bed.client().await, bed.client().await);
    let stale = client.lock("job").await.expect("free");
    let overtaken = async {
        let broken = successor.break_lock("job", "a test", true).await;
        broken.expect("held");
        let guard = successor.lock("job").await.expect("free");
        insert(fenced, &guard, id + 1).await.expect("committed");
        stale.lost().await;
    };
    let committed = fenced.insert(&stale, id, overtaken).await;
    assert!(stale.is_lost_after(committed.expect_err("fenced").as_ref()));
    assert!(refused(fenced, &stale, id + 2).await.is_lost());
}

/// A permit is fenced under the name `NAME#SLOT`. So a later lock of that name makes its ticket
/// stale while its guard still considers it held, as if the news of a loss were late.
async fn a_refusal_reveals_an_unnoticed_loss(bed: &Bed, fenced: &impl Library, id: i32) {
    let client = bed.client().await;
    let stale = client.semaphore("pool", 1).acquire().await.expect("free");
    let successor = client.lock("pool#0").await.expect("free");
    insert(fenced, &successor, id).await.expect("committed");
    let error = refused(fenced, &stale, id + 1).await;
    assert_eq!(stale.check(), Ok(()));
    assert!(error.is_lost() && stale.is_lost_after(&error), "{error}");
    assert_eq!(error.kind(), ErrorKind::Definite);
    let BeginError::Refused { source, .. } = error else {
        panic!("{error}");
    };
    let hidden = Transparent(source);
    assert_eq!(FenceRefusal::of(&hidden), Some(FenceRefusal::Stale));
}

async fn the_test_kit_needs_no_gateway(direct: &impl Library, id: i32) {
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let guard = client.lock("job").await.expect("free");
    insert(direct, &guard, id).await.expect("committed");
    cell.expire(&client).await.expect("a session");
    let error = refused(direct, &guard, id + 1).await;
    assert!(matches!(error, BeginError::Lost(LostReason::LeaseRanOut)));
}
