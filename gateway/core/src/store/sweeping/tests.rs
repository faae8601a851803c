//! Tests that the embedded store removes old marks safely and stays compatible with older gateways.

use std::path::Path;

use lockd_fence::set::TicketSet;
use redb::{Database, ReadableDatabase, TableDefinition};

use super::super::engine::Action;
use super::*;
use crate::lock_service::StaticCell;

/// The definition of the table of marks that older gateways use.
const RELEASED_MARKS: TableDefinition<'_, &str, u64> = TableDefinition::new("marks-1");

fn presented(lock: &str, token: u64) -> VerifiedTicket {
    VerifiedTicket {
        lock: LockName::new(lock).unwrap(),
        token: Token(token),
    }
}

fn admit(store: &Store, lock: &str, token: u64) -> impl Future<Output = Result<bool, StoreError>> {
    let set = TicketSet::new(vec![presented(lock, token)]).unwrap();
    store.perform(set, Action::Admit)
}

/// Presents a ticket with `token` while the lock service reports only the token `granted` as held.
/// Returns the error code if the ticket is refused.
async fn refusal(store: &Store, token: u64, granted: u64) -> Option<&'static str> {
    let sweeping = Sweeping {
        cell: Arc::new(StaticCell {
            granted: [(presented("a", 0).lock, Token(granted))].into(),
            ..StaticCell::default()
        }),
        interval: None,
        timeout: Duration::from_secs(60),
    };
    match sweeping
        .confirming(store, || admit(store, "a", token))
        .await
    {
        Ok(_) => None,
        Err(StoreError::Refused(refusal)) => Some(refusal.code()),
        Err(other) => panic!("{other}"),
    }
}

async fn sweep(store: &Store, horizon: u64, mark: VerifiedTicket) -> u64 {
    store.raise_horizon(Token(horizon)).await.unwrap();
    store.remove(&[mark]).await.unwrap()
}

/// Creates a store on disk in the format of older gateways.
fn write_released(dir: &Path, marks: impl Iterator<Item = (String, u64)>) {
    let database = Database::create(dir.join("store.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    let values = TableDefinition::<&str, &[u8]>::new("values-1");
    let mut values = transaction.open_table(values).unwrap();
    values.insert("key", &b"value"[..]).unwrap();
    let mut table = transaction.open_table(RELEASED_MARKS).unwrap();
    for (lock, token) in marks {
        table.insert(lock.as_str(), token).unwrap();
    }
    drop((values, table));
    transaction.commit().unwrap();
}

fn released_can_open(dir: &Path) -> bool {
    let database = Database::open(dir.join("store.redb")).unwrap();
    let snapshot = database.begin_read().unwrap();
    snapshot.open_table(RELEASED_MARKS).is_ok()
}

#[tokio::test]
async fn earlier_releases_refuse_a_swept_store() {
    let dir = tempfile::tempdir().unwrap();
    write_released(dir.path(), [("a".into(), 7), ("b".into(), 9)].into_iter());
    for is_swept in [false, true] {
        let (store, writer) = Store::open(dir.path()).unwrap();
        assert_eq!(refusal(&store, 5, 5).await, Some("FN001"));
        if is_swept {
            assert_eq!(sweep(&store, 9, presented("a", 7)).await, 1);
        }
        drop(store);
        writer.join().unwrap();
        assert_eq!(released_can_open(dir.path()), !is_swept);
    }
    let (store, _) = Store::open(dir.path()).unwrap();
    assert_eq!(store.marks().unwrap(), [("b".to_owned(), Token(9))]);
    let value = store.get(TicketSet::default(), "key").await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"value"[..]));
    assert_eq!(refusal(&store, 5, 8).await, Some("FN001"));
    assert_eq!(refusal(&store, 8, 8).await, None);
}

#[tokio::test]
async fn a_confirmation_from_before_a_sweep_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path()).unwrap();
    store.raise_horizon(Token(9)).await.unwrap();
    let Err(StoreError::Unconfirmed(era, tickets)) = admit(&store, "a", 5).await else {
        panic!("a ticket below the horizon was not held back");
    };
    // The request with token 5 pauses after the lock service has confirmed it. Meanwhile token 7 is
    // admitted, and a sweep removes its mark.
    assert_eq!(refusal(&store, 7, 7).await, None);
    assert_eq!(store.remove(&[presented("a", 7)]).await.unwrap(), 0);
    assert_eq!(sweep(&store, 9, presented("a", 7)).await, 1);
    store.chore(Chore::Seed(era, tickets)).await.unwrap();
    assert_eq!(refusal(&store, 5, 0).await, Some("FN001"));
}

#[tokio::test]
async fn a_mark_stays_if_it_has_changed_or_is_above_the_horizon() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path()).unwrap();
    admit(&store, "a", 7).await.unwrap();
    assert_eq!(store.remove(&[presented("a", 7)]).await.unwrap(), 0);
    assert_eq!(sweep(&store, 6, presented("a", 7)).await, 0);
    assert_eq!(sweep(&store, 9, presented("a", 5)).await, 0);
    // While a lock's mark exists, its tickets are admitted without asking the lock service.
    admit(&store, "a", 7).await.unwrap();
}

#[tokio::test]
#[ignore = "a million marks take a minute in a debug build"]
async fn a_million_marks_leave_less_than_ten_megabytes() {
    const NAMES: u64 = 1_000_000;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("store.redb");
    write_released(dir.path(), (1..=NAMES).map(|n| (format!("orders/{n}"), n)));
    let sizes = || {
        let database = Database::open(&file).unwrap();
        let stats = database.begin_write().unwrap().stats().unwrap();
        let data = stats.allocated_pages() * stats.page_size() as u64;
        (data, file.metadata().unwrap().len())
    };
    let before = sizes();
    let (store, writer) = Store::open(dir.path()).unwrap();
    store.raise_horizon(Token(NAMES)).await.unwrap();
    let (mut next, mut removed) = (Some(String::new()), 0);
    while let Some(after) = next {
        let page;
        (page, next) = store.page(after).await.unwrap();
        removed += store.remove(&page).await.unwrap();
    }
    drop(store);
    writer.join().unwrap();
    let after = sizes();
    eprintln!("bytes of data and of the file: {before:?}, then {after:?}");
    assert_eq!(removed, NAMES);
    assert!(before.0 > 10_000_000 && after.0 < 10_000_000);
}
