package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.Rebalance;
import evenkeel.client.Selector;
import evenkeel.client.Watch;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Isolated;

/** What a client leaves behind, in the JVM and in the gateway. */
@Isolated
class LeaksTest {
  @Test
  void noThreadOutlivesClose() throws Exception {
    Cluster cluster = Cluster.shared();
    Set<Thread> before = Thread.getAllStackTraces().keySet();
    try (Client client = cluster.client().gateways("localhost:" + cluster.port).build()) {
      client.session(Duration.ofMinutes(5)).put("threads/record", "v");
      client.lock("threads", ThreadsTest.LONG);
      client.mirror("threads/");
      client.rebalanceAsync(Rebalance.Policy.PRIMARY).get();
      assertFalse(before.containsAll(Thread.getAllStackTraces().keySet()));
    }
    // An idle thread of a pool that was not shut down would end after a minute.
    for (Thread thread : Thread.getAllStackTraces().keySet()) {
      if (!before.contains(thread) && !thread.getName().matches("(ForkJoinPool|junit).*")) {
        thread.join(45_000);
        assertFalse(thread.isAlive(), thread::getName);
      }
    }
  }

  @Test
  void closedAndAbandonedWatchesEnd() throws Exception {
    try (Cluster cluster = Cluster.start(1, 1, false, "limits.watchers_max = 2");
        Client client = cluster.client().build()) {
      List<Watch> closed = new ArrayList<>();
      while (closed.size() < 4) {
        try (Watch watch = served(client)) {
          closed.add(watch);
        }
      }
      served(client);
      served(client);
      var opening = client.watchAsync(Selector.prefix(""));
      Cluster.until(
          () -> {
            System.gc();
            return opening.isDone();
          });
      opening.get().close();
      closed.forEach(watch -> assertFalse(watch.iterator().hasNext()));
    }
  }

  /** Returns a watch that has one of the gateway's places. */
  private static Watch served(Client client) {
    Watch watch = client.watch("");
    client.put("key", "v");
    assertEquals(Bytes.of("key"), watch.next().entry().key());
    return watch;
  }
}
