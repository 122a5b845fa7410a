package evenkeel.client;

import static evenkeel.tests.Cluster.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.shaded.v3.RecordsOuterClass.StreamedRequest;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Isolated;

/** What a client sends on its streams. It runs alone, since a slow fake would seem silent. */
@Isolated
class SharedStreamTest {
  private static final Duration NO_TIMEOUT = Duration.ofMinutes(10);

  private FakeGateway gateway;
  private Client client;

  @BeforeEach
  void connect() throws IOException {
    gateway = new FakeGateway();
    client = builder().build();
  }

  @AfterEach
  void close() {
    client.close();
    gateway.close();
  }

  @Test
  void aStreamThatDoesNotOpenGetsOnlyACheck() throws Exception {
    gateway.silencesNewStreams = true;
    CompletableFuture<?> put = client.putAsync("key", "value");
    until(() -> gateway.streams.size() > 1 && !gateway.streams.getFirst().requests.isEmpty());
    assertEquals(List.of(emptyRequest(0)), gateway.streams.getFirst().requests);
    client.close();
    assertInstanceOf(ClosedException.class, failure(put));
  }

  @Test
  void aCancelledRequestIsWithdrawnBeforeTheNext() throws Exception {
    CompletableFuture<?> cancelled = client.getAsync("held");
    FakeGateway.Stream stream = streamWith("held");
    cancelled.cancel(false);
    client.get("next");
    int withdrawal = stream.requests.indexOf(emptyRequest(find(stream, "held").getTag()));
    assertNotEquals(-1, withdrawal);
    assertTrue(withdrawal < stream.requests.indexOf(find(stream, "next")));
  }

  @Test
  void aLateRequestIsSentOnceAndWithdrawnAtItsDeadline() throws Exception {
    try (Client impatient = builder().timeout(Duration.ofSeconds(5)).build()) {
      CompletableFuture<?> late = impatient.getAsync("held");
      FakeGateway.Stream stream = streamWith("held");
      assertInstanceOf(UnavailableException.class, failure(late));
      until(() -> stream.requests.contains(emptyRequest(find(stream, "held").getTag())));
      assertEquals(1, gateway.attempts("held").size());
    }
  }

  @Test
  void theRequestsOfASilentStreamMoveToAnother() throws Exception {
    client.get("opens");
    FakeGateway.Stream silent = streamWith("opens");
    silent.isSilent = true;
    assertEquals(Optional.empty(), client.get("moves"));
    assertEquals(2, gateway.attempts("moves").size());
    until(() -> silent.isClosed);
  }

  @Test
  void anOldStreamFinishesItsRequestsBesideItsSuccessor() throws Exception {
    CompletableFuture<Optional<Entry>> waiting = client.getAsync("held");
    FakeGateway.Stream old = streamWith("held");
    until(
        () -> {
          client.get("probe");
          return !streamWith("probe").equals(old);
        });
    assertFalse(old.isClosed);
    gateway.release();
    assertEquals(Optional.empty(), waiting.get());
    assertEquals(1, gateway.attempts("held").size());
    until(() -> old.isClosed);
  }

  @Test
  void aResponseThatIsTooLargeIsFetchedByACall() {
    assertEquals(Optional.empty(), client.get("large"));
    assertEquals(
        List.of(false, true),
        gateway.attempts("large").stream().map(get -> get.stream() == FakeGateway.CALL).toList());
  }

  @Test
  void aLargeRequestHasAConnectionOfItsOwn() {
    String large = "x".repeat(Gateways.SMALL_BYTES_MAX);
    client.get("small");
    client.get(large);
    FakeGateway.Get attempt = gateway.attempts(large).getFirst();
    assertNotEquals(FakeGateway.CALL, attempt.stream());
    assertNotEquals(gateway.attempts("small").getFirst().connection(), attempt.connection());
  }

  @Test
  void writesThatFlowControlHoldsBackAreCertainlyUnsent() throws Exception {
    gateway.readsOnlyChecks = true;
    String value = "x".repeat(60_000);
    try (Client impatient = builder().timeout(Duration.ofSeconds(5)).build()) {
      List<CompletableFuture<Result>> puts =
          IntStream.range(0, 1_000).mapToObj(key -> impatient.putAsync("" + key, value)).toList();
      assertInstanceOf(OutcomeUnknownException.class, failure(puts.getFirst()));
      assertInstanceOf(UnavailableException.class, failure(puts.getLast()));
    }
  }

  private Client.Builder builder() {
    return Client.builder().gateways(gateway.address()).timeout(NO_TIMEOUT);
  }

  /** Waits for a get of the key, and returns the stream of the last one. */
  private FakeGateway.Stream streamWith(String key) throws Exception {
    until(() -> !gateway.attempts(key).isEmpty());
    return gateway.streams.get(gateway.attempts(key).getLast().stream());
  }

  private static Throwable failure(CompletableFuture<?> call) {
    return assertThrows(ExecutionException.class, call::get).getCause();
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
