package lockd.app;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.time.Duration;
import java.util.Arrays;
import javax.sql.DataSource;
import lockd.FenceRefusal;
import lockd.Lockd;
import lockd.shedlock.LockdLockProvider;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.jdbc.autoconfigure.DataSourceProperties;
import org.springframework.boot.task.ThreadPoolTaskSchedulerCustomizer;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Primary;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

/** A Spring Boot application with one scheduled task, which {@code SpringBootTest} pauses. */
@SpringBootApplication
@EnableScheduling
@EnableSchedulerLock(defaultLockAtMostFor = "1h")
public class Shop {
  /** Starts the application. */
  public static void main(String[] arguments) {
    var pool = SpringApplication.run(Shop.class, arguments).getBean(HikariDataSource.class);
    System.out.println("the pool is " + pool.getPoolName());
  }

  @Bean
  Lockd lockd() {
    return Lockd.builder().ttl(Duration.ofSeconds(5)).timeout(Duration.ofMinutes(2)).connect();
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
  LockProvider lockProvider(Lockd lockd) {
    return new LockdLockProvider(lockd);
  }

  @Bean
  ThreadPoolTaskSchedulerCustomizer reportFailures() {
    return scheduler ->
        scheduler.setErrorHandler(
            error -> System.out.println("failed: " + FenceRefusal.of(error) + " " + error));
  }

  /** Makes Spring commit after ShedLock has unlocked. By default the lock is outermost. */
  @Configuration
  @Profile("transaction-first")
  @EnableTransactionManagement(order = 0)
  static class TransactionFirst {}

  /** Each run writes twice, and waits for a byte of input in between. */
  @Component
  public static class Shipping {
    private final JdbcTemplate jdbc;
    private final int order;
    private int runs;

    Shipping(JdbcTemplate jdbc, @Value("${order}") int order) {
      this.jdbc = jdbc;
      this.order = order;
    }

    @Scheduled(fixedDelay = 50)
    @SchedulerLock(name = "orders/${order}")
    @Transactional
    public void ship() throws IOException {
      String insert = "insert into writes (id, token) values (?, ?)";
      jdbc.update(insert, order, ++runs);
      System.out.println("run " + runs + " waits inside " + innermostAdvice());
      System.in.read();
      jdbc.update(insert, order, runs);
    }

    private static String innermostAdvice() {
      return Arrays.stream(new Throwable().getStackTrace())
          .map(frame -> frame.getClassName().replaceAll(".*[.$]", ""))
          .filter(name -> name.matches("(Transaction|Locking)Interceptor"))
          .findFirst()
          .orElseThrow();
    }
  }
}
