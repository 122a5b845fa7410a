package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.Consistency;
import evenkeel.client.Entry;
import evenkeel.client.Operation;
import evenkeel.client.OutcomeUnknownException;
import evenkeel.client.RefusedException;
import evenkeel.client.Result;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.function.IntFunction;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.Execution;
import org.junit.jupiter.api.parallel.ExecutionMode;

/** The shared stream. These tests read the gateway's counters, so they take turns on a cluster. */
@Execution(ExecutionMode.SAME_THREAD)
class RequestStreamTest {
  private static Cluster cluster;

  @BeforeAll
  static void start() throws Exception {
    cluster = Cluster.start(1, 1, false);
  }

  @AfterAll
  static void stop() {
    cluster.close();
  }

  @Test
  void aLoneCallerGetsEachResultAndErrorOnTheStream() throws Exception {
    try (Client client = cluster.client().build()) {
      long before = streamedWrites();
      assertEquals(
          List.of(
              "none",
              "[1, false, true, OptionalLong.empty, true, none]",
              "PreconditionFailedException PRECONDITION_FAILED 0",
              "[2, true, true, OptionalLong[5], false, none]",
              "[3, true, true, OptionalLong.empty, false, none]",
              "RefusedException NOT_A_NUMBER 0",
              "text 3 Optional[PT5M] true",
              "text 3 Optional[PT5M] true",
              "[[4, true, true, OptionalLong.empty, false, none],"
                  + " [4, true, false, OptionalLong.empty, false, text 4 Optional.empty true]]",
              "[[4, true, false, OptionalLong.empty, false, text 4 Optional.empty true],"
                  + " [0, false, false, OptionalLong.empty, false, none]]",
              "PreconditionFailedException PRECONDITION_FAILED 0",
              "InvalidArgumentException BAD_TTL null",
              "InvalidArgumentException EMPTY_KEY null",
              "InvalidArgumentException EMPTY_BATCH null",
              "[0, true, false, OptionalLong.empty, false, none]"),
          outcomes(client));
      assertTrue(streamedWrites() > before);
    }
  }

  @Test
  void aBadRequestFailsAlone() throws Exception {
    try (Client client = cluster.client().build()) {
      var writes = burst(100, index -> client.putAsync(index == 50 ? "" : "alone/" + index, "v"));
      for (int index = 0; index < 100; index++) {
        if (index == 50) {
          assertEquals("EMPTY_KEY", failure(RefusedException.class, writes.get(index)).reason());
        } else {
          assertEquals(1, writes.get(index).join().version());
        }
      }
    }
  }

  @Test
  void aLargeRecordComesAloneAndAmongOthers() {
    try (Client client = cluster.client().build()) {
      Bytes value = Bytes.of("x".repeat(100_000));
      client.put(Bytes.of("large"), value);
      assertEquals(value, client.get("large").orElseThrow().value());
      var gets = burst(20, _ -> client.getAsync("large"));
      var batches = burst(20, _ -> client.executeAsync(Operation.get("large")));
      gets.forEach(get -> assertEquals(value, get.join().orElseThrow().value()));
      batches.forEach(batch -> assertEquals(value, batch.join().entry().orElseThrow().value()));
    }
  }

  @Test
  void aBurstAboveTheGatewaysMessageLimitsIsDivided() throws Exception {
    try (Client client = cluster.client().build()) {
      String value = "x".repeat(60_000);
      List<Operation> checks = Collections.nCopies(5_000, Operation.check("n").ifAbsent());
      var large = burst(100, index -> client.putAsync("burst/" + index, value));
      var many = burst(50, index -> client.batchAsync(checks));
      large.forEach(write -> assertEquals(1, write.join().version()));
      many.forEach(batch -> assertEquals(checks.size(), batch.join().size()));
    }
  }

  @Test
  void incrementsOnABrokenStreamApplyOnce() throws Exception {
    try (var proxy = new Proxy(cluster);
        Client direct = cluster.client().build();
        Client client = cluster.client().gateways(proxy.address()).build()) {
      client.get("opens");
      proxy.dropResponses(true);
      var sums = burst(40, index -> client.incrementAsync("broken", 1));
      Cluster.until(() -> direct.increment("broken", 0) == 40);
      proxy.dropResponses(false);
      assertEquals(
          LongStream.rangeClosed(1, 40).boxed().toList(),
          sums.stream().map(CompletableFuture::join).sorted().toList());
    }
  }

  @Test
  void aSentWriteIsInDoubtWhenItsStreamEnds() throws Exception {
    var proxy = new Proxy(cluster);
    try (Client direct = cluster.client().build();
        Client client =
            cluster.client().gateways(proxy.address()).timeout(Duration.ofSeconds(8)).build()) {
      client.get("opens");
      proxy.dropResponses(true);
      CompletableFuture<Result> write = client.putAsync("doubt", "v");
      Cluster.until(() -> direct.get("doubt").isPresent());
      proxy.close();
      failure(OutcomeUnknownException.class, write);
    }
  }

  /** Each kind of request, one after another. It leaves no record behind. */
  private static List<String> outcomes(Client client) {
    Duration ttl = Duration.ofMinutes(5);
    List<Supplier<Object>> requests =
        List.of(
            () -> client.get("same"),
            () -> client.execute(Operation.put("same", "1").withTtl(ttl)),
            () -> client.execute(Operation.put("same", "2").ifAbsent()),
            () -> client.execute(Operation.increment("same", 4)),
            () -> client.execute(Operation.update("same", "text")),
            () -> client.execute(Operation.increment("same", 1)),
            () -> client.get("same"),
            () -> client.get(Bytes.of("same"), Consistency.STALE),
            () -> client.batch(Operation.persist("same"), Operation.get("same")),
            () -> client.batch(Operation.get("same"), Operation.get("none")),
            () -> client.execute(Operation.touch("none")),
            () -> client.execute(Operation.put("same", "v").withTtl(Duration.ZERO)),
            () -> client.get(""),
            () -> client.batch(),
            () -> client.execute(Operation.delete("same")));
    List<String> outcomes = new ArrayList<>();
    for (Supplier<Object> request : requests) {
      try {
        outcomes.add(describe(request.get()));
      } catch (RefusedException e) {
        outcomes.add(
            e.getClass().getSimpleName() + " " + e.reason() + " " + e.metadata().get("operation"));
      }
    }
    return outcomes;
  }

  /** Leaves out positions, which differ each time. */
  private static String describe(Object outcome) {
    if (outcome instanceof List<?> list) {
      return list.stream().map(RequestStreamTest::describe).toList().toString();
    } else if (outcome instanceof Optional<?> optional) {
      return optional.map(RequestStreamTest::describe).orElse("none");
    } else if (outcome instanceof Entry entry) {
      return "%s %d %s %b"
          .formatted(entry.value(), entry.version(), entry.ttl(), entry.revision().isPresent());
    }
    Result result = (Result) outcome;
    return List.of(
            result.version(),
            result.existed(),
            result.revision().isPresent(),
            result.sum(),
            result.token().isPresent(),
            describe(result.entry()))
        .toString();
  }

  private static long streamedWrites() throws IOException {
    return cluster
        .metrics()
        .lines()
        .filter(line -> line.startsWith("evenkeel_gateway_requests_total{method=\"WriteStream\""))
        .mapToLong(line -> Long.parseLong(line.substring(line.lastIndexOf(' ') + 1)))
        .sum();
  }

  private static <T> List<CompletableFuture<T>> burst(
      int count, IntFunction<CompletableFuture<T>> call) {
    return IntStream.range(0, count).mapToObj(call).toList();
  }

  private static <E> E failure(Class<E> expected, CompletableFuture<?> call) {
    return assertInstanceOf(
        expected, assertThrows(CompletionException.class, call::join).getCause());
  }
}
