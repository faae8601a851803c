package lockd;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;

/** The delayed actions of all clients. They share one daemon thread, which ends when it is idle. */
final class Timers {
  private static final long IDLE_THREAD_MS = 1000;

  private static final ScheduledThreadPoolExecutor EXECUTOR =
      new ScheduledThreadPoolExecutor(1, Engine::daemon);

  static {
    EXECUTOR.setRemoveOnCancelPolicy(true);
    EXECUTOR.setKeepAliveTime(IDLE_THREAD_MS, MILLISECONDS);
    EXECUTOR.allowCoreThreadTimeOut(true);
  }

  private Timers() {}

  /** Schedules an action, which must not block: that would delay the expiry of other locks. */
  static Future<?> schedule(Runnable action, long millis) {
    return EXECUTOR.schedule(action, millis, MILLISECONDS);
  }
}
