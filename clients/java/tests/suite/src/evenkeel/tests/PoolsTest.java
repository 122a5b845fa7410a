package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.EvenkeelException;
import evenkeel.client.FencedException;
import evenkeel.client.Grant;
import evenkeel.client.Handle;
import evenkeel.client.Lease;
import evenkeel.client.LockOptions;
import evenkeel.client.LockTimeoutException;
import evenkeel.client.Member;
import evenkeel.client.MemberOptions;
import evenkeel.client.PoolLock;
import evenkeel.client.Rebalance;
import evenkeel.client.RefusedException;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** A member's callbacks, and rebalances. */
class PoolsTest {
  @Test
  void aFailedLoadHandsTheShardOn() throws Exception {
    var unloaded = new CountDownLatch(1);
    var failing =
        new Loaded() {
          @Override
          public void load(Grant grant) throws IOException {
            throw new IOException("no disk");
          }

          @Override
          public void unload(Grant grant) {
            unloaded.countDown();
          }
        };
    try (Client client = Cluster.shared().client().build()) {
      Member first = client.join(options("failing", 1), failing);
      unloaded.await();
      Member second = client.join(options("failing", 1), new Loaded());
      Cluster.until(() -> second.owned().size() == 1);
      assertEquals(List.of(), first.owned());
    }
  }

  @Test
  void aFailedUnloadStopsTheMemberAndReleasesNothing() throws Exception {
    var stuck =
        new Loaded() {
          @Override
          public void unload(Grant grant) throws IOException {
            throw new IOException("still running");
          }
        };
    try (Client client = Cluster.shared().client().build()) {
      Member member = client.join(options("stuck", 1), stuck);
      Cluster.until(() -> member.owned().size() == 1);
      member.close();
      assertInstanceOf(
          IOException.class, assertThrows(EvenkeelException.class, member::await).getCause());
      assertEquals(member.id(), client.pool("stuck").owner(0).orElseThrow().id());
    }
  }

  @Test
  void aMemberMayDeclineARebalance() throws Exception {
    var asked = new CountDownLatch(1);
    var keeping =
        new Loaded() {
          @Override
          public boolean mayUnload(Grant grant) {
            asked.countDown();
            return false;
          }
        };
    Cluster cluster = Cluster.shared();
    try (Client client = cluster.client().build()) {
      Member first = client.join(options("declining", 2), keeping);
      Cluster.until(() -> first.owned().size() == 2);
      client.join(options("declining", 2).withAutomaticRebalancing(), new Loaded());
      asked.await();
      assertEquals(2, first.owned().size());
      assertEquals(2, keeping.tokens.size());
    }
  }

  @Test
  void aShardWhoseUnloadFailsInARebalanceIsLoadedAgain() throws Exception {
    var asked = new CompletableFuture<Grant>();
    var loads = new AtomicInteger();
    var failingOnce =
        new Loaded() {
          @Override
          public void load(Grant grant) {
            loads.incrementAndGet();
          }

          @Override
          public boolean mayUnload(Grant grant) {
            return !asked.isDone();
          }

          @Override
          public void unload(Grant grant) throws IOException {
            if (asked.complete(grant)) {
              throw new IOException("no disk");
            }
          }
        };
    try (Client client = Cluster.shared().client().build()) {
      Member first = client.join(options("reloading", 2), failingOnce);
      Cluster.until(() -> first.owned().size() == 2);
      client.join(options("reloading", 2).withAutomaticRebalancing(), new Loaded());
      Grant ended = asked.get();
      assertTrue(ended.isLost());
      Cluster.until(() -> first.owned().size() == 2);
      assertEquals(3, loads.get());
      assertEquals(ended.token(), first.owned().get(ended.shard()).token());
    }
  }

  @Test
  void aGrantsReadShutsEarlierOwnersOut() throws Exception {
    try (Client client = Cluster.shared().client().build()) {
      LockOptions options = ThreadsTest.LONG.withoutRaisingFence();
      PoolLock first = client.lock("reading", options);
      assertEquals(Optional.empty(), client.tryLock("reading"));
      first.close();
      PoolLock second = client.lock("reading", options);
      try (Client job = Cluster.shared().client().fence(first.fence()).build()) {
        job.put("reading/state", "late");
        assertEquals(Bytes.of("late"), second.get("reading/state").orElseThrow().value());
        assertThrows(FencedException.class, () -> job.put("reading/state", "too late"));
      }
    }
  }

  @Test
  void aTryTakesOptionsAndATimeoutNamesTheHolder() throws Exception {
    LockOptions options = ThreadsTest.LONG.withHolder("job");
    LockOptions once = options.withMaxWait(Duration.ZERO);
    try (Client client = Cluster.shared().client().build();
        Client other = Cluster.shared().client().build()) {
      assertTrue(client.tryLock("tried", options).isPresent());
      assertTrue(other.tryLockKey("tried", options).isPresent());
      assertEquals("job", client.pool("tried").owner(0).orElseThrow().name());
      assertEquals(Bytes.of("job"), client.get("tried").orElseThrow().value());
      assertEquals(Optional.empty(), other.tryLock("tried", options));
      assertEquals(Optional.empty(), client.tryLockKey("tried"));
      assertHeldBy("this client", () -> client.lock("tried", once));
      assertHeldBy("this client", () -> other.lockKey("tried", once));
      assertHeldBy("another client", () -> other.lock("tried", once));
      assertHeldBy("another client", () -> client.lockKey("tried", once));
    }
  }

  @Test
  void onlyALossCompletesWhenLost() throws Exception {
    try (Client client = Cluster.shared().client().build()) {
      assertClosingIsNoLoss(client.session(Duration.ofMinutes(5)));
      assertClosingIsNoLoss(client.lockKey("orderly", ThreadsTest.LONG));
      assertClosingIsNoLoss(client.lock("orderly", ThreadsTest.LONG));
      PoolLock evicted = client.lock("evicted", ThreadsTest.LONG);
      String holder = client.pool("evicted").owner(0).orElseThrow().id();
      Cluster.shared().evenkeel("pools evict evicted " + holder);
      evicted.whenLost().join();
      evicted.close();
      assertDoesNotThrow(evicted.whenLost()::join);
    }
  }

  @Test
  void aRebalanceReportsItsTransfers() throws Exception {
    try (Cluster cluster = Cluster.start(3, 1, false);
        Client client = cluster.client().build()) {
      List<String> overruns =
          List.of(
              "PAUSE_FAILED", "REPLICATION_TIMED_OUT", "TIMEOUT_NOW_EXHAUSTED", "LEADER_CHANGED");
      // Repeats the set-up only if the transfer overran its pause budget, as on a busy machine.
      Cluster.until(
          () -> {
            // Reads are served before the gateway has reached every broker.
            cluster.evenkeel("health --wait-healthy");
            cluster.evenkeel("drain 0 --wait");
            cluster.evenkeel("undrain 0");
            cluster.evenkeel("probe restart 0 --wait --recovered");
            Rebalance report = client.rebalance();
            String result = report.partitions().get(0).result();
            if (overruns.contains(result)) {
              return false;
            }
            assertEquals("TRANSFERRED", result, report.toString());
            assertTrue(report.isCompleted(), report.toString());
            return true;
          });
      cluster.evenkeel("pause");
      assertEquals("PAUSED", assertThrows(RefusedException.class, client::rebalance).reason());
    }
  }

  private static <L extends Lease & Handle> void assertClosingIsNoLoss(L lease) {
    var lost = lease.whenLost();
    lease.close();
    assertThrows(CancellationException.class, lost::join);
  }

  private static void assertHeldBy(String holder, Runnable lock) {
    String message = assertThrows(LockTimeoutException.class, lock::run).getMessage();
    assertTrue(message.contains(holder), message);
  }

  private static MemberOptions options(String pool, int shards) {
    return MemberOptions.pool(pool, shards).withTimeout(Duration.ofMinutes(5));
  }
}
