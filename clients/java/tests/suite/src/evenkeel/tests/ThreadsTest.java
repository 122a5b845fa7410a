package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.CancelledException;
import evenkeel.client.Change;
import evenkeel.client.Client;
import evenkeel.client.ClosedException;
import evenkeel.client.Grant;
import evenkeel.client.Handle;
import evenkeel.client.Lease;
import evenkeel.client.LockOptions;
import evenkeel.client.MemberOptions;
import evenkeel.client.NotFoundException;
import evenkeel.client.Operation;
import evenkeel.client.OutcomeUnknownException;
import evenkeel.client.Selector;
import evenkeel.client.Session;
import evenkeel.client.Watch;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import java.util.logging.Handler;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Callbacks, interrupts and closing. */
class ThreadsTest {
  static final LockOptions LONG = LockOptions.defaults().withTtl(Duration.ofMinutes(5));

  @Test
  void aCallbackMayCallAndCloseTheClient() throws Exception {
    try (Client client = Cluster.shared().client().build();
        Watch watch = client.watch("callback/in")) {
      CompletableFuture<Long> sum =
          watch
              .nextAsync()
              .thenApply(
                  change -> {
                    client.increment("callback/count", 1);
                    long second = client.incrementAsync("callback/count", 1).join();
                    client.close();
                    return second;
                  });
      try (Client other = Cluster.shared().client().build()) {
        other.put("callback/in", "v");
      }
      assertEquals(2, sum.get());
    }
  }

  @Test
  void aHandlerMayCloseItsClient() throws Exception {
    try (Client client = Cluster.shared().client().build()) {
      var handler =
          new Loaded() {
            @Override
            public void load(Grant grant) {
              client.close();
            }

            @Override
            public void unload(Grant grant) {
              grant.put("closing/checkpoint", "saved");
            }
          };
      client
          .join(MemberOptions.pool("closing", 1).withTimeout(Duration.ofMinutes(5)), handler)
          .await();
    }
    try (Client client = Cluster.shared().client().build()) {
      assertEquals(Bytes.of("saved"), client.get("closing/checkpoint").orElseThrow().value());
    }
  }

  @Test
  void blockedCallbacksStopNoRenewal() throws Exception {
    var never = new CountDownLatch(1);
    var blocked = new CountDownLatch(32 + 1 + 1);
    Runnable block =
        () -> {
          blocked.countDown();
          try {
            never.await();
          } catch (InterruptedException e) {
            throw new AssertionError(e);
          }
        };
    Logger log = Logger.getLogger("evenkeel.client");
    var blockingLog =
        new Handler() {
          @Override
          public void publish(LogRecord record) {
            if (record.getMessage().contains("[blocked/")) {
              block.run();
            }
          }

          @Override
          public void flush() {}

          @Override
          public void close() {}
        };
    log.addHandler(blockingLog);
    var handler =
        new Loaded() {
          @Override
          public void load(Grant grant) {
            if (grant.shard() == 0 && never.getCount() > 0) {
              throw new IllegalStateException("this is logged");
            }
            block.run();
          }
        };
    try (Client client = Cluster.shared().client().build();
        Session session = client.session(Duration.ofSeconds(24));
        Watch watch = client.watch("blocked/in")) {
      try {
        client.join(MemberOptions.pool("blocked", 2).withTimeout(Duration.ofMinutes(5)), handler);
        for (int count = 0; count < 32; count++) {
          var _ = watch.nextAsync().thenRun(block);
        }
        client.batch(Collections.nCopies(32, Operation.put("blocked/in", "v")));
        blocked.await();

        session.put("blocked/record", "v");
        var least = new AtomicReference<>(Duration.ofDays(1));
        Cluster.until(
            () -> {
              Duration left =
                  client.getAsync("blocked/record").get().orElseThrow().expiresIn().orElseThrow();
              return left.minus(least.getAndSet(left)).toSeconds() >= 1;
            });
        assertFalse(session.isLost());
      } finally {
        never.countDown();
        log.removeHandler(blockingLog);
      }
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void anInterruptedAcquisitionLeavesNoLock(boolean isPoolLock) throws Exception {
    Cluster cluster = Cluster.shared();
    String name = "interrupted-" + isPoolLock;
    Function<Client, Handle> take =
        client -> isPoolLock ? client.lock(name, LONG) : client.lockKey(name, LONG);
    try (var proxy = new Proxy(cluster);
        Client direct = cluster.client().build();
        Client client = cluster.client().gateways(proxy.address()).build()) {
      client.get("connects");
      proxy.dropResponses(true);
      var keptStatus = new CompletableFuture<Boolean>();
      var waiter =
          new Thread(
              () -> {
                try {
                  take.apply(client).close();
                  keptStatus.completeExceptionally(new AssertionError("it has returned a lock"));
                } catch (CancelledException e) {
                  keptStatus.complete(Thread.currentThread().isInterrupted());
                } catch (RuntimeException e) {
                  keptStatus.completeExceptionally(e);
                }
              });
      waiter.start();
      Cluster.until(() -> isPoolLock ? hasMember(direct, name) : direct.get(name).isPresent());
      waiter.interrupt();
      assertTrue(keptStatus.get());
      proxy.dropResponses(false);
      // This wait would outlast the test if the lock had to expire.
      take.apply(direct).close();
    }
  }

  @Test
  void anInterruptedWriteIsUnknownOnlyIfItWasSent() throws Exception {
    Cluster cluster = Cluster.shared();
    try (var proxy = new Proxy(cluster);
        Client direct = cluster.client().build();
        Client client = cluster.client().gateways(proxy.address()).build()) {
      Thread.currentThread().interrupt();
      assertThrows(CancelledException.class, () -> client.increment("interrupted/write", 1));
      assertTrue(Thread.interrupted());

      assertEquals(Optional.empty(), client.get("interrupted/write"));
      proxy.dropResponses(true);
      var write = new FutureTask<>(() -> client.increment("interrupted/write", 1));
      var writer = new Thread(write);
      writer.start();
      Cluster.until(() -> direct.get("interrupted/write").isPresent());
      writer.interrupt();
      assertInstanceOf(
          OutcomeUnknownException.class,
          assertThrows(ExecutionException.class, write::get).getCause());
    }
  }

  @Test
  void closingEndsInAnOutage() throws Exception {
    Cluster cluster = Cluster.shared();
    try (var proxy = new Proxy(cluster)) {
      Client client =
          cluster.client().gateways(proxy.address()).timeout(Duration.ofSeconds(4)).build();
      List<Lease> held = List.of(client.lock("outage", LONG), client.lockKey("outage", LONG));
      CompletableFuture<?> waiter = client.lockKeyAsync(Bytes.of("outage"), LONG);
      proxy.dropResponses(true);
      // Releasing would go on for as long as the outage.
      client.close();
      held.forEach(lease -> assertTrue(lease.isLost()));
      assertInstanceOf(
          ClosedException.class, assertThrows(ExecutionException.class, waiter::get).getCause());
      assertThrows(ClosedException.class, () -> client.get("outage"));
    }
  }

  @Test
  void handlesShareOneTimeoutInAnOutage() throws Exception {
    Cluster cluster = Cluster.shared();
    Duration timeout = Duration.ofSeconds(10);
    try (var proxy = new Proxy(cluster);
        Client client = cluster.client().gateways(proxy.address()).timeout(timeout).build()) {
      Handle member =
          client.join(
              MemberOptions.pool("stopping", 1).withTimeout(Duration.ofMinutes(5)), new Loaded());
      Session session = client.session(Duration.ofMinutes(5));
      session.put("stopping", "v");
      proxy.close();
      member.close();
      // The loop runs its timers in order, however busy the machine is. This call has the whole
      // timeout, so the client ends it only if the two waits that begin later are shorter.
      CompletableFuture<?> call = client.getAsync("stopping");
      session.close();
      client.close();
      assertInstanceOf(
          ClosedException.class, assertThrows(ExecutionException.class, call::get).getCause());
    }
  }

  @Test
  void aWaitThatTimesOutLosesNoChange() throws Exception {
    try (Client client = Cluster.shared().client().build();
        Watch watch = client.watch(Selector.key("racing"))) {
      for (long count = 1; count <= 50; count++) {
        CompletableFuture<Long> written = client.incrementAsync("racing", 1);
        Change change = null;
        for (int micros = 100; change == null; micros *= 2) {
          change = watch.nextAsync().completeOnTimeout(null, micros, TimeUnit.MICROSECONDS).get();
        }
        assertEquals(written.get(), change.entry().version());
      }
    }
  }

  private static boolean hasMember(Client client, String pool) {
    try {
      return !client.pool(pool).members().isEmpty();
    } catch (NotFoundException notYet) {
      return false;
    }
  }
}
