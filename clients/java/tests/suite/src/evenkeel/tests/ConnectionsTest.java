package evenkeel.tests;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.Feed;
import evenkeel.client.MemberOptions;
import evenkeel.client.Operation;
import evenkeel.client.Pool;
import evenkeel.client.PreconditionFailedException;
import evenkeel.client.Query;
import evenkeel.client.Result;
import evenkeel.client.Selector;
import evenkeel.client.Watch;
import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** Names, silence, large messages and shared streams. */
class ConnectionsTest {
  @Test
  void aNameIsResolvedAgain() throws Exception {
    Cluster cluster = Cluster.shared();
    var old = new Proxy(cluster, InetAddress.getByAddress(new byte[] {127, 0, 0, 2}), 0);
    resolveTo("127.0.0.2");
    // Names of containers have underscores, which URIs lack.
    try (Client client = cluster.client().gateways("moving_gateway:" + old.port()).build();
        var moved =
            new Proxy(cluster, InetAddress.getByAddress(new byte[] {127, 0, 0, 3}), old.port())) {
      assertEquals(1, client.increment("moving", 1));
      old.close();
      CompletableFuture<Long> second = client.incrementAsync("moving", 1);
      assertThrows(TimeoutException.class, () -> second.get(1, SECONDS));
      resolveTo("127.0.0.3");
      assertEquals(2, second.get());
    }
  }

  @Test
  void streamsLeaveASilentConnection() throws Exception {
    Cluster cluster = Cluster.shared();
    MemberOptions options = MemberOptions.pool("silent", 0).withTimeout(Duration.ofMinutes(5));
    try (var proxy = new Proxy(cluster);
        Client direct = cluster.client().build();
        Client client = cluster.client().gateways(proxy.address()).build()) {
      direct.join(options, new Loaded());
      Feed<Pool> pools = client.watchPool("silent");
      Watch watch = client.watch("silent");
      assertEquals(1, pools.next().members().size());
      proxy.silence();
      direct.put("silent", "v");
      direct.join(options, new Loaded());
      assertEquals(Bytes.of("v"), watch.next().entry().value());
      Cluster.until(() -> pools.next().members().size() == 2);
    }
  }

  @Test
  void lookingAheadDoesNotMoveTheCursor() throws Exception {
    try (Client client = Cluster.shared().client().build();
        Watch watch = client.watch("peeked")) {
      client.put("peeked", "v");
      assertTrue(watch.iterator().hasNext());
      try (Watch resumed = client.watch(Selector.prefix("peeked").after(watch.cursor()))) {
        assertEquals(Bytes.of("v"), resumed.next().entry().value());
      }
      assertEquals(Bytes.of("v"), watch.next().entry().value());
    }
  }

  @Test
  void aResponseMayExceedFourMebibytes() throws Exception {
    try (Client client = Cluster.shared().client().build();
        Watch watch = client.watch("large");
        Watch unread = client.watch("large")) {
      // The batch is just below the limit, and its changes have revisions besides.
      List<Operation> batch = Collections.nCopies(4_000, Operation.put("large", "x".repeat(1_030)));
      client.batch(batch);
      client.batch(batch);
      for (int version = 1; version <= 8_000; version++) {
        assertEquals(version, watch.next().entry().version());
      }
      assertEquals(1, unread.next().entry().version());
    }
  }

  @Test
  void concurrentWritesShareAStreamAndApplyOnce() throws Exception {
    Cluster cluster = Cluster.shared();
    try (var proxy = new Proxy(cluster);
        Client client = cluster.client().gateways(proxy.address()).build()) {
      List<CompletableFuture<Result>> writes =
          IntStream.range(0, 1_200)
              .mapToObj(
                  index -> client.executeAsync(Operation.put("shared/" + index, "v").ifAbsent()))
              .toList();
      CompletableFuture<Result> refused =
          client.executeAsync(Operation.put("shared/none", "v").ifPresent());
      writes.get(1_000).get();
      proxy.disconnect();
      for (CompletableFuture<Result> write : writes) {
        assertEquals(1, write.get().version());
      }
      assertInstanceOf(
          PreconditionFailedException.class,
          assertThrows(ExecutionException.class, refused::get).getCause());
      assertEquals(1_200, client.list(Query.prefix("shared/").keysOnly()).count());
      assertTrue(cluster.metrics().contains("method=\"WriteStream\""));
    }
  }

  private static void resolveTo(String address) throws IOException {
    Path hosts = Path.of(System.getProperty("jdk.net.hosts.file"));
    Path next =
        Files.writeString(
            Path.of(hosts + ".new"), "127.0.0.1 localhost\n" + address + " moving_gateway\n");
    Files.move(next, hosts, StandardCopyOption.ATOMIC_MOVE);
  }
}
