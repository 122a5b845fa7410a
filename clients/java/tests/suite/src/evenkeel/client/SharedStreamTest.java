package evenkeel.client;

import static evenkeel.tests.Cluster.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.shaded.v3.RecordsOuterClass.StreamedRequest;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Isolated;

/** What a client sends on its streams. It runs alone, since a slow fake would seem silent. */
@Isolated
class SharedStreamTest {
  private static final Duration NO_TIMEOUT = Duration.ofMinutes(10);
  private static final StreamedRequest CHECK = emptyRequest(0);

  private FakeGateway gateway;
  private Client client;

  @BeforeEach
  void connect() throws IOException {
    gateway = new FakeGateway();
    client = clientWith(NO_TIMEOUT);
    client.get("connects");
  }

  @AfterEach
  void close() {
    client.close();
    gateway.close();
  }

  @Test
  void aStreamThatDoesNotOpenGetsOnlyACheck() throws Exception {
    gateway.silencesNewStreams = true;
    List<CompletableFuture<?>> gets = hold(40);
    assertEquals(List.of(CHECK), gateway.streams.get(0).requests);
    until(() -> gateway.streams.get(0).isClosed);
    gateway.release();
    gets.forEach(CompletableFuture::join);
    assertEquals(40, gateway.attempts("held").size());
  }

  @Test
  void fromThirtyTwoOnRequestsWaitForTheStream() throws Exception {
    hold(7);
    assertEquals(List.of(), gateway.streams);
    // A task of the loop queues them all, so that no response comes between.
    client.loop.execute(() -> start(33));
    until(() -> gateway.attempts("held").size() == 40);
    assertEquals(
        31,
        gateway.attempts("held").stream().filter(get -> get.stream() == FakeGateway.CALL).count());
  }

  @Test
  void aCancelledRequestIsWithdrawnBeforeTheNext() throws Exception {
    FakeGateway.Stream stream = gateway.streams.get(openStream());
    CompletableFuture<?> cancelled = client.getAsync("held/cancelled");
    until(() -> !gateway.attempts("held/cancelled").isEmpty());
    cancelled.cancel(false);
    client.get("next");
    assertWithdrawnBefore(stream, "held/cancelled", "next");
  }

  @Test
  void aRequestThatTimesOutIsWithdrawn() throws Exception {
    client.close();
    client = clientWith(Duration.ofSeconds(3));
    FakeGateway.Stream stream = gateway.streams.get(openStream());
    var _ = client.getAsync("held/late");
    until(() -> !gateway.attempts("held/late").isEmpty());
    long tag = find(stream, "held/late").getTag();
    until(
        () -> {
          // Without results the stream is retired, and then its end withdraws its last request.
          client.get("result");
          return stream.requests.contains(emptyRequest(tag)) || stream.isClosed;
        });
  }

  @Test
  void aSilentStreamIsRetiredAndFinishesItsRequests() throws Exception {
    int index = openStream();
    FakeGateway.Stream silent = gateway.streams.get(index);
    silent.isSilent = true;
    CompletableFuture<Optional<Entry>> waiting = client.getAsync("waiting");
    until(
        () -> {
          var _ = client.getAsync("later");
          return gateway.attempts("later").stream().anyMatch(get -> get.stream() > index);
        });
    assertFalse(silent.isClosed);
    gateway.release();
    assertEquals(Optional.empty(), waiting.get());
    assertEquals(1, gateway.attempts("waiting").size());
    until(() -> silent.isClosed);
  }

  @Test
  void anOldStreamServesUntilItsSuccessorIsOpen() throws Exception {
    int old = openStream();
    CompletableFuture<Optional<Entry>> waiting = client.getAsync("held/waiting");
    until(
        () -> {
          int stream = streamOfGet();
          assertNotEquals(FakeGateway.CALL, stream);
          return stream > old;
        });
    assertFalse(gateway.streams.get(old).isClosed);
    gateway.release();
    assertEquals(Optional.empty(), waiting.get());
    assertEquals(1, gateway.attempts("held/waiting").size());
    until(() -> gateway.streams.get(old).isClosed);
  }

  @Test
  void aRequestOnAReplacedConnectionCanStillBecomeACall() throws Exception {
    openStream();
    CompletableFuture<Optional<Entry>> large = client.getAsync("held/large");
    until(() -> gateway.attempts("held/large").size() == 1);
    var old = gateway.attempts("held/large").get(0).connection();
    GatewaysTest.review(client, 20);
    until(() -> !GatewaysTest.connectionOfGet(client, gateway).equals(old));
    until(
        () -> {
          gateway.release();
          return large.isDone();
        });
    assertEquals(Optional.empty(), large.get());
    assertEquals(
        List.of(old, old),
        gateway.attempts("held/large").stream().map(FakeGateway.Get::connection).toList());
  }

  private Client clientWith(Duration attemptTimeout) {
    return Client.builder()
        .gateways(gateway.address())
        .timeout(NO_TIMEOUT)
        .attemptTimeout(attemptTimeout)
        .build();
  }

  /** Returns the index of a stream that carries requests. Held gets keep the client busy. */
  private int openStream() throws Exception {
    hold(8);
    until(() -> streamOfGet() != FakeGateway.CALL);
    // It keeps the stream from becoming idle.
    var _ = client.getAsync("held/on-stream");
    return streamOfGet();
  }

  private int streamOfGet() {
    client.get("probe");
    List<FakeGateway.Get> probes = gateway.attempts("probe");
    return probes.get(probes.size() - 1).stream();
  }

  /** Returns once the gateway holds so many gets. */
  private List<CompletableFuture<?>> hold(int count) throws Exception {
    List<CompletableFuture<?>> gets = start(count);
    until(() -> gateway.attempts("held").size() >= count);
    return gets;
  }

  private List<CompletableFuture<?>> start(int count) {
    List<CompletableFuture<?>> gets = new ArrayList<>();
    while (gets.size() < count) {
      gets.add(client.getAsync("held"));
    }
    return gets;
  }

  private static void assertWithdrawnBefore(FakeGateway.Stream stream, String key, String next) {
    int withdrawal = stream.requests.indexOf(emptyRequest(find(stream, key).getTag()));
    assertNotEquals(-1, withdrawal);
    assertTrue(withdrawal < stream.requests.indexOf(find(stream, next)));
  }

  private static StreamedRequest find(FakeGateway.Stream stream, String key) {
    return stream.requests.stream()
        .filter(request -> request.getGet().getKey().toStringUtf8().equals(key))
        .findFirst()
        .orElseThrow();
  }

  private static StreamedRequest emptyRequest(long tag) {
    return StreamedRequest.newBuilder().setTag(tag).setTimeoutMs(1_000).build();
  }
}
