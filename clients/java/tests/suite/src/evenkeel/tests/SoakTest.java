package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.Feed;
import evenkeel.client.Grant;
import evenkeel.client.Leadership;
import evenkeel.client.Lease;
import evenkeel.client.Member;
import evenkeel.client.MemberOptions;
import evenkeel.client.Mirror;
import evenkeel.client.Operation;
import evenkeel.client.PoolLock;
import evenkeel.client.Session;
import evenkeel.client.Store;
import evenkeel.client.Watch;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.management.ObjectName;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Isolated;

/** Nothing grows with the number of calls. */
@Isolated
class SoakTest {
  private static final int ROUNDS = 20;
  private static final String KEY = "soak/record";

  @Test
  void repeatedCallsLeaveNoObjectsOrThreads() throws Exception {
    // Whatever is kept until a timeout outlasts the test.
    try (Client client = Cluster.shared().client().timeout(Duration.ofHours(1)).build();
        Session session = client.session(Duration.ofMinutes(5));
        PoolLock lock = client.lock("soak", ThreadsTest.LONG);
        Leadership leader = client.campaign("soak-leader", Bytes.of("v"), ThreadsTest.LONG);
        Member member = client.join(pool("soak-pool"), new Loaded());
        Mirror mirror = client.mirror(KEY);
        Watch watch = client.watch(KEY)) {
      Cluster.until(() -> member.owned().size() == 1);
      Grant grant = member.owned().get(0);
      Runnable round =
          () -> {
            List.of(client, lock, grant).forEach(store -> useRecords(store, watch));
            session.put("soak/session", "v");
            session.delete("soak/session");
            leader.proclaim("v");
            assertTrue(mirror.await(copy -> copy.snapshot().isEmpty(), Cluster.PATIENCE));
            openAndClose(client);
            for (int poll = 0; poll < 1_100; poll++) {
              for (Lease lease : List.<Lease>of(session, lock, leader, grant)) {
                assertFalse(lease.isLost() || lease.whenLost().isDone());
              }
              assertFalse(member.whenStopped().isDone());
            }
          };
      round.run();
      round.run();
      Map<String, Long> before = liveObjects();
      int threads = Thread.activeCount();
      for (int count = 0; count < ROUNDS; count++) {
        round.run();
      }
      assertEquals(Map.of(), lastingGrowth(before));
      assertTrue(Thread.activeCount() < threads + ROUNDS);
    }
  }

  @Test
  void noCallerEndsTheFutureOfAnother() throws Exception {
    try (Client client = Cluster.shared().client().build()) {
      Member member = client.join(pool("soak-futures"), new Loaded());
      var stopped = new CountDownLatch(2);
      var _ = member.whenStopped().thenRun(stopped::countDown);
      assertTrue(member.whenStopped().cancel(false));
      var many = Stream.generate(member::whenStopped).limit(2_000).toList();
      var _ = member.whenStopped().thenRun(stopped::countDown);
      assertThrows(
          CompletionException.class, member.whenStopped().orTimeout(1, TimeUnit.MILLISECONDS)::join);
      many.forEach(future -> future.cancel(false));
      assertEquals(2, stopped.getCount());
      member.close();
      stopped.await();
    }
  }

  private static void useRecords(Store store, Watch watch) {
    store.putAsync(KEY, "1").join();
    assertEquals(2, store.increment(KEY, 1));
    assertEquals(store.get(KEY).stream().toList(), store.list(KEY).toList());
    store.batch(Operation.delete(KEY));
    assertFalse(watch.next().deleted());
    assertFalse(watch.nextAsync().join().deleted());
    assertTrue(watch.poll(Duration.ofHours(1)).orElseThrow().deleted());
    assertTrue(watch.nextAsync().cancel(false));
  }

  private static void openAndClose(Client client) {
    client.session(Duration.ofMinutes(5)).close();
    client.lock("soak-brief", ThreadsTest.LONG).close();
    client.lockKey("soak-brief", ThreadsTest.LONG).close();
    client.join(pool("soak-pool"), new Loaded()).close();
    client.mirror(KEY).close();
    client.watch(KEY).close();
    assertTrue(client.tryLock("soak").isEmpty() && client.tryLockKey("soak-leader").isEmpty());
    try (Feed<?> leaders = client.observe("soak-leader");
        Feed<?> pools = client.watchPool("soak")) {
      leaders.next();
      pools.next();
    }
  }

  /**
   * The types with an object more for each round. The last round's cancellations may still be on
   * their way, and a stalled gateway causes health checks, so it waits for those to end. A leak
   * stays, since the leases and the client's timeout are longer than the wait.
   */
  private static Map<String, Long> lastingGrowth(Map<String, Long> before) throws Exception {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(30);
    while (true) {
      Map<String, Long> grown = liveObjects();
      grown.replaceAll((type, count) -> count - before.getOrDefault(type, 0L));
      grown.values().removeIf(count -> count < ROUNDS);
      if (grown.isEmpty() || System.nanoTime() - deadline > 0) {
        return grown;
      }
      Thread.sleep(100);
    }
  }

  /** The JVM's count of the client's objects, futures and timers that survive a collection. */
  private static Map<String, Long> liveObjects() throws Exception {
    Object histogram =
        ManagementFactory.getPlatformMBeanServer()
            .invoke(
                new ObjectName("com.sun.management:type=DiagnosticCommand"),
                "gcClassHistogram",
                new Object[] {new String[0]},
                new String[] {String[].class.getName()});
    Map<String, Long> counts = new HashMap<>();
    Pattern.compile(": +(\\d+) +\\d+ +(evenkeel\\.client\\S+|\\S*(?:Future|ClientCall)\\S*)")
        .matcher(histogram.toString())
        .results()
        .forEach(row -> counts.put(row.group(2), Long.parseLong(row.group(1))));
    assertTrue(counts.containsKey(Client.class.getName()));
    return counts;
  }

  private static MemberOptions pool(String name) {
    return MemberOptions.pool(name, 1).withTimeout(Duration.ofMinutes(5));
  }
}
