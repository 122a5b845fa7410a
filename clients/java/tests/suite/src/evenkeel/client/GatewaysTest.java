package evenkeel.client;

import static evenkeel.tests.Cluster.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.SocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Isolated;

/** Which gateway and connection a client uses. It runs alone, since a slow fake would be left. */
@Isolated
class GatewaysTest {
  private static final Duration NO_TIMEOUT = Duration.ofMinutes(10);

  @Test
  void anOlderGatewayIsNamedWithTheRemedy() throws Exception {
    try (var gateway = new FakeGateway();
        Client client = builder(gateway).build()) {
      String message = "the gateway is older than this client; upgrade the servers first";
      var ofCall = assertThrows(TooOldException.class, () -> client.list("key").forEach(_ -> {}));
      assertEquals(message, ofCall.getMessage());
      try (Feed<Pool> pools = client.watchPool("pool")) {
        assertEquals(message, assertThrows(TooOldException.class, pools::next).getMessage());
      }
    }
  }

  @Test
  void aClientReturnsToItsFirstGateway() throws Exception {
    try (var one = new FakeGateway();
        var other = new FakeGateway();
        Client client = builder(one, other).build()) {
      FakeGateway first = isFirst(client, one) ? one : other;
      FakeGateway second = isFirst(client, one) ? other : one;
      first.setServing(false);
      client.get("leaves");
      CompletableFuture<Optional<Entry>> inFlight = client.getAsync("held");
      until(() -> second.attempts("held").size() == 1);

      first.setServing(true);
      // Only calls begin a review, within 20 s.
      until(
          () -> {
            client.get("probe");
            return !first.attempts("probe").isEmpty();
          });
      second.release();
      assertEquals(Optional.empty(), inFlight.get());
      client.get("stays");
      assertEquals(List.of(), first.attempts("held"));
      assertEquals(List.of(), second.attempts("stays"));
    }
  }

  @Test
  void aClientStaysWhereOtherCallsSucceed() throws Exception {
    try (var one = new FakeGateway();
        var other = new FakeGateway();
        Client client = builder(one, other).build()) {
      FakeGateway first = isFirst(client, one) ? one : other;
      CompletableFuture<?> cancelled = client.getAsync("held");
      until(() -> first.attempts("held").size() == 1);
      client.get("healthy");
      cancelled.cancel(false);
      client.get("healthy");
      assertEquals(2, first.attempts("healthy").size());
    }
  }

  @Test
  void theConnectionToOneAddressIsReplacedWithoutDisturbingCalls() throws Exception {
    try (var gateway = new FakeGateway();
        Client client = builder(gateway).build()) {
      SocketAddress old = connectionOfGet(client, gateway);
      CompletableFuture<Optional<Entry>> inFlight = client.getAsync("held");
      until(() -> gateway.attempts("held").size() == 1);
      Feed<Optional<Leader>> leaders = client.observe("election");
      leaders.next();

      review(client, 20);
      // The stream moves when it is replaced, within 20 s.
      until(() -> !connectionOfGet(client, gateway).equals(old));
      assertFalse(inFlight.isDone());
      gateway.release();
      assertEquals(Optional.empty(), inFlight.get());
      assertEquals(1, gateway.attempts("held").size());
      until(() -> !gateway.connections.contains(old));
      assertEquals(1, gateway.observers.size());
      assertTrue(gateway.connections.contains(gateway.observers.get(0)));
      leaders.close();
    }
  }

  @Test
  void watchesBeyondTheLimitOfStreamsSaySoAndBlockNoCall() throws Exception {
    try (var gateway = new FakeGateway(3);
        Client client = builder(gateway).timeout(Duration.ofSeconds(4)).build()) {
      List<Feed<?>> feeds = new ArrayList<>();
      while (feeds.size() < 3) {
        Feed<?> feed = client.observe("election");
        feed.next();
        feeds.add(feed);
      }
      assertNotEquals(gateway.observers.get(0), connectionOfGet(client, gateway));
      String message =
          assertThrows(UnavailableException.class, () -> client.watch(Selector.key("key")))
              .getMessage();
      assertTrue(message.contains("has 3 other watches"), message);
      assertTrue(message.contains("a proxy may limit the streams of a connection"), message);
      feeds.forEach(Feed::close);
    }
  }

  /** Runs so many reviews, as if the time for each had come. */
  private static void review(Client client, int count) {
    client.loop.execute(
        () -> {
          for (long review = 1; review <= count; review++) {
            client.records.gateways().review(Time.now() + review * 20_000);
          }
        });
  }

  private static SocketAddress connectionOfGet(Client client, FakeGateway gateway) {
    client.get("probe");
    List<FakeGateway.Get> probes = gateway.attempts("probe");
    return probes.get(probes.size() - 1).connection();
  }

  private static boolean isFirst(Client client, FakeGateway gateway) {
    Address first = client.records.gateways().rotation.addresses.get(0);
    return first.toString().equals(gateway.address());
  }

  private static Client.Builder builder(FakeGateway... gateways) {
    String[] addresses =
        List.of(gateways).stream().map(FakeGateway::address).toArray(String[]::new);
    return Client.builder().gateways(addresses).timeout(NO_TIMEOUT).attemptTimeout(NO_TIMEOUT);
  }
}
