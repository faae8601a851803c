package lockd.web;

import com.zaxxer.hikari.HikariDataSource;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.ServletException;
import java.io.IOException;
import java.time.Duration;
import java.util.EnumSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import lockd.Guard;
import lockd.Lockd;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.context.event.ApplicationReadyEvent;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.jdbc.autoconfigure.DataSourceProperties;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.context.event.EventListener;
import org.springframework.core.Ordered;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** A Spring Boot web service with the manual's recipe, which {@code SpringBootTest} loads. */
@SpringBootApplication
@EnableAsync
@EnableScheduling
public class WebShop {
  private static final Duration PATIENCE = Duration.ofMinutes(2);
  private static final Lockd CLIENT = Lockd.builder().ttl(PATIENCE).timeout(PATIENCE).connect();

  public static void main(String[] args) {
    CLIENT.withoutLocks(() -> SpringApplication.run(WebShop.class, args));
  }

  @Bean
  Lockd lockd() {
    return CLIENT;
  }

  @Bean
  @ConfigurationProperties("spring.datasource.hikari")
  HikariDataSource pool(DataSourceProperties properties) {
    return properties.initializeDataSourceBuilder().type(HikariDataSource.class).build();
  }

  @Bean
  @Primary
  DataSource dataSource(Lockd lockd, HikariDataSource pool) {
    return lockd.fence(pool);
  }

  @Bean
  TaskDecorator taskDecorator(Lockd lockd) {
    return lockd::inherit;
  }

  @Bean
  FilterRegistrationBean<Filter> withoutLocks(Lockd lockd) {
    Filter filter =
        (request, response, chain) -> {
          try {
            lockd.withoutLocks(() -> chain.doFilter(request, response));
          } catch (IOException | ServletException | RuntimeException e) {
            throw e;
          } catch (Exception e) {
            throw new ServletException(e);
          }
        };
    var registration = new FilterRegistrationBean<>(filter);
    registration.setDispatcherTypes(EnumSet.allOf(DispatcherType.class));
    registration.setOrder(Ordered.HIGHEST_PRECEDENCE);
    return registration;
  }

  @Bean
  InitializingBean queryAtTheStart(JdbcTemplate jdbc) {
    return () -> jdbc.execute("select 2");
  }

  @EventListener
  void announce(ApplicationReadyEvent event) {
    var environment = event.getApplicationContext().getEnvironment();
    System.out.println("port " + environment.getProperty("local.server.port") + " is ready");
  }

  /** The service's SQL, which knows nothing of lockd. */
  @Component
  public static class Rows {
    private final JdbcTemplate jdbc;

    Rows(JdbcTemplate jdbc) {
      this.jdbc = jdbc;
    }

    @Transactional
    public void add(long id) {
      jdbc.update("insert into unguarded (id) values (?)", id);
    }

    @Async
    public Future<Void> addLater(long id) {
      jdbc.update("insert into unguarded (id) values (?)", id);
      return CompletableFuture.completedFuture(null);
    }

    /** Writes to a table whose guard rule needs the order's lock. */
    @Async
    public Future<Void> ship(int order, long token) {
      jdbc.update("insert into writes (id, token) values (?, ?)", order, token);
      return CompletableFuture.completedFuture(null);
    }

    @Scheduled(fixedDelay = 3_600_000)
    public void poll() {
      System.out.println("the schedule has read " + jdbc.queryForObject("select 2", Long.class));
    }
  }

  /** Each request writes its row, and leaves the next row to a task that it does not await. */
  @RestController
  static class Requests {
    private final Rows rows;

    Requests(Rows rows) {
      this.rows = rows;
    }

    @GetMapping("/unlocked/{row}")
    void unlocked(@PathVariable("row") long row) {
      rows.add(row);
      rows.addLater(row + 1);
    }

    @GetMapping("/locked/{row}/{order}")
    void locked(@PathVariable("row") long row, @PathVariable("order") int order) throws Exception {
      try (Guard guard = CLIENT.exclusive("orders/" + order).acquire()) {
        rows.add(row);
        rows.ship(order, guard.token()).get();
        rows.addLater(row + 1);
      }
    }

    /** Writes on a thread that has no decorator, as an executor of the application's own does. */
    @GetMapping("/forgetful/{row}")
    void forgetful(@PathVariable("row") long row) throws Exception {
      try (Guard guard = CLIENT.exclusive("job/" + row).acquire()) {
        FutureTask<Void> task = new FutureTask<>(() -> rows.add(row), null);
        new Thread(task, guard.name()).start();
        task.get();
      }
    }
  }
}
