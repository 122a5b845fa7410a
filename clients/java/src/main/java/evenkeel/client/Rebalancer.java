package evenkeel.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import io.netty.handler.codec.http.HttpMethod;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/** Starts a rebalance through the HTTP API, and polls it until it has ended. */
final class Rebalancer {
  private static final String PATH = "/cluster/v2/rebalance";
  private static final long POLL_MILLIS = 200;

  private final Loop loop;
  private final Credentials credentials;
  private final Rotation rotation;

  Rebalancer(Loop loop, Credentials credentials, Rotation rotation) {
    this.loop = loop;
    this.credentials = credentials;
    this.rotation = rotation;
  }

  static String body(Rebalance.Policy policy) {
    String name = requireNonNull(policy, "policy").name();
    return "{\"policy\":\"" + name.toLowerCase(Locale.ROOT).replace('_', '-') + "\"}";
  }

  CompletableFuture<Rebalance> run(String body, Caller caller) {
    var start =
        new HttpExchange.Request(
            HttpMethod.POST, PATH, body, Map.of("idempotency-key", UUID.randomUUID().toString()));
    return call(start)
        .writing(new Doubt())
        .start(caller)
        .thenCompose(
            response -> {
              var ended = new CompletableFuture<Rebalance>();
              follow(response.getAsJsonObject("runningRebalance"), ended, caller);
              return ended;
            });
  }

  private void follow(JsonObject run, CompletableFuture<Rebalance> ended, Caller caller) {
    if (!HttpExchange.text(run, "result").isEmpty()) {
      Futures.forward(Futures.start(() -> completedFuture(report(run))), ended);
      return;
    }
    String id = HttpExchange.text(run, "rebalanceId");
    var poll = new HttpExchange.Request(HttpMethod.GET, PATH + "/" + id, "", Map.of());
    Futures.on(
        loop.sleep(POLL_MILLIS, caller).thenCompose(slept -> call(poll).start(caller)),
        newer -> follow(newer, ended, caller),
        error ->
            ended.completeExceptionally(
                new OutcomeUnknownException(
                    error.getMessage()
                        + "; rebalance "
                        + id
                        + " has started, so see "
                        + PATH
                        + "/"
                        + id)));
  }

  private Call<JsonObject> call(HttpExchange.Request request) {
    String name = request.method() + " " + request.path();
    return new Call<>(
        loop, credentials, rotation, name, attempt -> HttpExchange.send(loop, request, attempt));
  }

  private static Rebalance report(JsonObject run) {
    List<Rebalance.Partition> partitions = new ArrayList<>();
    for (JsonElement element : run.getAsJsonArray("partitions")) {
      JsonObject one = element.getAsJsonObject();
      String gap = HttpExchange.text(one, "gapMs");
      partitions.add(
          new Rebalance.Partition(
              one.get("partitionId").getAsInt(),
              HttpExchange.text(one, "result"),
              Duration.ofNanos(gap.isEmpty() ? 0 : Math.round(Double.parseDouble(gap) * 1e6)),
              HttpExchange.text(one, "detail")));
    }
    return new Rebalance(
        run.get("rebalanceId").getAsLong(),
        HttpExchange.text(run, "result"),
        List.copyOf(partitions));
  }
}
