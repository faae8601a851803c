package lockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import jakarta.persistence.Table;
import java.io.IOException;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.locks.Lock;
import java.util.function.Consumer;
import org.hibernate.Session;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Tests locks that are closed before Hibernate has sent the changes made under them. */
@ParameterizedClass
@EnumSource(JpaTest.Style.class)
class JpaTest {
  /** The ways to run a JPA transaction. */
  enum Style {
    SPRING,
    /** The transaction has no connection until its first statement. */
    SPRING_WITH_LAZY_CONNECTIONS,
    WITHOUT_SPRING
  }

  @Entity(name = "Purchase")
  @Table(name = "orders")
  static class Purchase {
    @Id long id;
    boolean shipped;
  }

  private final Lockd client = Cell.shared().connect();
  private final Lockd other = Cell.shared().connect();
  private final FencedDataSource fenced = client.fence(Database.POSTGRESQL.pool(2));
  private final long order = Database.newOrder();
  private final Lock lock = client.exclusive("orders/" + order).asLock();
  private final Style kind;
  private final EntityManagerFactory factory;

  JpaTest(Style kind) throws Exception {
    this.kind = kind;
    boolean isLazy = kind == Style.SPRING_WITH_LAZY_CONNECTIONS;
    var bean = new LocalContainerEntityManagerFactoryBean();
    bean.setDataSource(isLazy ? new LazyConnectionDataSourceProxy(fenced) : fenced);
    bean.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
    bean.setManagedTypes(PersistenceManagedTypes.of(Purchase.class.getName()));
    client.withoutLocks(bean::afterPropertiesSet);
    factory = bean.getObject();
  }

  @AfterEach
  void close() throws IOException {
    factory.close();
    fenced.close();
    client.close();
    other.close();
  }

  @Test
  void lockStaysHeldUntilTheCommitHasFlushed() throws Exception {
    inTransaction(entities -> {
      underLock(() -> entities.persist(purchase()));
      assertFalse(isFree());
      // A transaction in between, such as one for an audit log, does not release the lock.
      inUnlockedTransaction(inner -> assertEquals(null, inner.find(Purchase.class, order)));
      assertFalse(isFree());
    });
    other.exclusive("orders/" + order).acquire().close();
    inUnlockedTransaction(entities -> assertEquals(order, entities.find(Purchase.class, order).id));
  }

  @Test
  void lockIsRefusedWhileAViewsEntitiesCouldHideThePreviousWrite() {
    inTransaction(entities -> underLock(() -> entities.persist(purchase())));
    try (EntityManager view = factory.createEntityManager()) {
      TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(view));
      underLock(() -> view.find(Purchase.class, order));
      var error = assertThrows(IllegalStateException.class, lock::lock);
      assertTrue(error.getMessage().contains("open-in-view=false"), error.getMessage());
      view.clear();
      underLock(() -> view.find(Purchase.class, order));
    } finally {
      TransactionSynchronizationManager.unbindResource(factory);
    }
  }

  @Test
  void changeUnderALostLockIsNotFlushedUnderTheNextToken() {
    Consumer<EntityManager> work =
        entities -> {
          underLock(() -> entities.persist(purchase()));
          client.simulateLoss("orders/" + order);
          assertThrows(LockLostException.class, lock::lock);
          Guard later = client.allOf("orders/" + order).tryAcquire().orElse(null);
          try (later) {
            entities.flush();
          }
        };
    var error = assertThrows(RuntimeException.class, () -> inTransaction(work));
    assertEquals(Optional.of(FenceRefusal.STALE), FenceRefusal.of(error));
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
  }

  @Test
  void innerTransactionDoesNotGetTheTicketOfTheOuterOne() {
    inTransaction(entities -> {
      underLock(() -> entities.persist(purchase()));
      var error =
          assertThrows(
              RuntimeException.class,
              () -> inUnlockedTransaction(inner -> inner.persist(purchase())));
      assertEquals(Optional.of(FenceRefusal.NO_TICKET), FenceRefusal.of(error));
    });
  }

  @Test
  void lockAfterTheSnapshotFailsOnlyAWriteAndNamesTheCause() {
    Consumer<EntityManager> work =
        entities -> {
          entities
              .unwrap(Session.class)
              .doWork(db -> db.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ));
          client.withoutLocks(() -> entities.find(Purchase.class, 0L));
          underLock(() -> entities.persist(purchase()));
          entities.find(Purchase.class, 1L);
        };
    var error = assertThrows(RuntimeException.class, () -> inTransaction(work));
    assertEquals(Outcome.ROLLED_BACK, Outcome.of(error));
    assertTrue(SqlErrors.causes(error).toString().contains("first read"), error.getMessage());
  }

  @Test
  void outerTransactionOutlastsTheLocksOf200InnerOnes() {
    List<Guard> guards = new ArrayList<>();
    inTransaction(outer -> {
      for (int i = 0; i < 200; i++) {
        Purchase each = new Purchase();
        each.id = Database.newOrder();
        client.withoutLocks(() -> outer.find(Purchase.class, each.id));
        try (Guard guard = client.exclusive("orders/" + each.id).tryAcquire().orElseThrow()) {
          inTransaction(inner -> inner.persist(each));
          guards.add(guard);
        }
      }
      // Only Spring leads to the session, which reports that it has no changes.
      assertEquals(kind == Style.WITHOUT_SPRING ? 200 : 0, client.threadLocks().pins.size());
      underLock(() -> outer.persist(purchase()));
    });
    // Each kept lock has also fenced the outer transaction.
    guards.forEach(
        it -> assertEquals(kind == Style.WITHOUT_SPRING ? 2 : 1, it.fencedTransactions()));
    inUnlockedTransaction(entities -> assertEquals(order, entities.find(Purchase.class, order).id));
  }

  @Test
  void lockOutsideATransactionIsReleasedAtOnce() {
    underLock(() -> inTransaction(entities -> entities.persist(purchase())));
    assertTrue(isFree());
  }

  /** Open-session-in-view keeps one entity manager and its connection for a whole request. */
  @Test
  void sharedPersistenceContextKeepsEntitiesButNoTickets() throws Exception {
    underLock(() -> inTransaction(entities -> entities.persist(purchase())));
    try (EntityManager view = factory.createEntityManager();
        Connection direct = Database.POSTGRESQL.administrator()) {
      Purchase loaded = client.withoutLocks(() -> view.find(Purchase.class, order));
      try (Guard guard = other.exclusive("orders/" + order).acquire();
          FencedDataSource theirs = other.fence(Database.POSTGRESQL.pool(1));
          Connection db = theirs.getConnection()) {
        Interpreter.send(db, "update orders set shipped = true where id = " + order);
        guard.check();
      }
      Consumer<EntityManager> cancel =
          entities -> {
            assertFalse(entities.find(Purchase.class, order).shipped);
            entities.refresh(loaded);
            assertTrue(loaded.shipped);
            loaded.shipped = false;
          };
      inTransaction(view, entities -> underLock(() -> cancel.accept(entities)));
      assertTrue(isFree());
      var error =
          assertThrows(
              RuntimeException.class,
              () ->
                  client.withoutLocks(
                      () -> inTransaction(view, entities -> loaded.shipped = true)));
      assertEquals(Optional.of(FenceRefusal.NO_TICKET), FenceRefusal.of(error));
      String shipped = "select id from orders where shipped and id = " + order;
      assertEquals(List.of(), Interpreter.numbers(direct, shipped));
    }
  }

  private void inUnlockedTransaction(Consumer<EntityManager> work) {
    client.withoutLocks(() -> inTransaction(work));
  }

  /** Runs a transaction on an entity manager that outlives it. */
  private void inTransaction(EntityManager view, Consumer<EntityManager> work) {
    if (kind == Style.WITHOUT_SPRING) {
      view.getTransaction().begin();
      try {
        work.accept(view);
        view.getTransaction().commit();
      } finally {
        if (view.getTransaction().isActive()) {
          view.getTransaction().rollback();
        }
      }
      return;
    }
    // Spring's OpenEntityManagerInViewInterceptor binds the entity manager in this way.
    TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(view));
    try {
      inTransaction(work);
    } finally {
      TransactionSynchronizationManager.unbindResource(factory);
    }
  }

  private void inTransaction(Consumer<EntityManager> work) {
    if (kind == Style.WITHOUT_SPRING) {
      try (EntityManager entities = factory.createEntityManager()) {
        inTransaction(entities, work);
      }
      return;
    }
    var template = new TransactionTemplate(new JpaTransactionManager(factory));
    template.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
    template.executeWithoutResult(
        status -> work.accept(SharedEntityManagerCreator.createSharedEntityManager(factory)));
  }

  private void underLock(Runnable work) {
    lock.lock();
    try {
      work.run();
    } finally {
      lock.unlock();
    }
  }

  private Purchase purchase() {
    Purchase purchase = new Purchase();
    purchase.id = order;
    return purchase;
  }

  private boolean isFree() {
    // A commit does not await its releases, but they precede the same client's next request.
    client.shared("barrier").tryAcquire().orElseThrow().discard();
    Optional<Guard> guard = other.exclusive("orders/" + order).tryAcquire();
    guard.ifPresent(Guard::close);
    return guard.isPresent();
  }
}
