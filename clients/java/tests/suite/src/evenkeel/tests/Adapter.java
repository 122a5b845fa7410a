package evenkeel.tests;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import evenkeel.client.Bytes;
import evenkeel.client.Change;
import evenkeel.client.Client;
import evenkeel.client.ClosedException;
import evenkeel.client.Consistency;
import evenkeel.client.Cursor;
import evenkeel.client.Entry;
import evenkeel.client.Feed;
import evenkeel.client.Handle;
import evenkeel.client.KeyLock;
import evenkeel.client.Leader;
import evenkeel.client.Leadership;
import evenkeel.client.Lease;
import evenkeel.client.LockOptions;
import evenkeel.client.LockTimeoutException;
import evenkeel.client.Member;
import evenkeel.client.MemberOptions;
import evenkeel.client.Mirror;
import evenkeel.client.Operation;
import evenkeel.client.OutcomeUnknownException;
import evenkeel.client.Pool;
import evenkeel.client.PoolLock;
import evenkeel.client.Query;
import evenkeel.client.RefusedException;
import evenkeel.client.Result;
import evenkeel.client.Scope;
import evenkeel.client.Selector;
import evenkeel.client.Session;
import evenkeel.client.Store;
import evenkeel.client.UnavailableException;
import evenkeel.client.Watch;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.Collectors;

/** The client's adapter for {@code tests/conformance}, whose README has the protocol. */
public final class Adapter {
  private static final Gson JSON = new GsonBuilder().serializeNulls().create();
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final Map<String, Object> HANDLES = new ConcurrentHashMap<>();
  private static final Map<Long, CompletableFuture<?>> CALLS = new ConcurrentHashMap<>();
  private static final Map<Member, Loaded> LOADED = new ConcurrentHashMap<>();

  private final JsonObject request;
  private final Object on;

  private Adapter(JsonObject request) {
    this.request = request;
    on = HANDLES.get(text("on"));
  }

  public static void main(String[] args) throws IOException {
    Logger.getLogger("").setLevel(Level.SEVERE);
    if (System.getenv("EVENKEEL_GATEWAY") == null) {
      loadClasses();
    }
    var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = in.readLine(); line != null; line = in.readLine()) {
      new Adapter(JsonParser.parseString(line).getAsJsonObject()).serve();
    }
    System.exit(0);
  }

  /** Otherwise the first scenarios would spend their short timeouts on that. */
  private static void loadClasses() throws IOException {
    try (var silent = new ServerSocket(0, 1, InetAddress.getLoopbackAddress());
        Client client =
            Client.builder()
                .gateways("127.0.0.1:" + silent.getLocalPort())
                .timeout(Duration.ofSeconds(1))
                .build()) {
      client.putAsync("key", "value").exceptionally(unavailable -> null).join();
    }
  }

  private void serve() {
    long id = request.get("id").getAsLong();
    CompletableFuture<?> call;
    try {
      call = start();
    } catch (RuntimeException e) {
      call = failedFuture(e);
    }
    CALLS.put(id, call);
    var _ =
        call.thenApply(this::encode)
            .whenComplete(
                (result, error) -> {
                  CALLS.remove(id);
                  Map<String, Object> response = new HashMap<>(Map.of("id", id));
                  response.put(
                      error == null ? "ok" : "error",
                      error == null ? result : describe(error.getCause()));
                  OUT.println(JSON.toJson(response));
                });
  }

  /** Returns the client's own future where there is one, so that a cancellation reaches it. */
  private CompletableFuture<?> start() {
    return switch (text("op")) {
      case "connect" -> completedFuture(connect());
      case "language" -> completedFuture("java");
      case "close" ->
          on instanceof Client client ? inThread(client::close) : ((Handle) on).closeAsync();
      case "cancel" ->
          completedFuture(
              CALLS
                  .getOrDefault(request.get("call").getAsLong(), completedFuture(null))
                  .cancel(true));
      case "put" ->
          on instanceof Session session ? session.putAsync(put()) : store().executeAsync(put());
      case "delete" ->
          on instanceof Session session
              ? session.deleteAsync(bytes("key"))
              : store().deleteAsync(text("key"));
      case "get" ->
          request.has("stale")
              ? store().getAsync(Bytes.of(text("key")), Consistency.STALE)
              : store().getAsync(text("key"));
      case "increment" -> store().incrementAsync(text("key"), 1);
      case "touch" ->
          store()
              .executeAsync(
                  request.has("ttl_ms")
                      ? Operation.expire(text("key"), millis("ttl_ms"))
                      : Operation.touch(text("key")));
      case "batch" ->
          store()
              .batchAsync(
                  request.getAsJsonArray("operations").asList().stream()
                      .map(Adapter::operation)
                      .toList());
      case "list" ->
          CompletableFuture.supplyAsync(
              () -> store().list(query()).toList(), task -> new Thread(task).start());
      case "watch" -> store().watchAsync(selector());
      case "next" -> ((Feed<?>) on).nextAsync();
      case "mirror" -> store().mirrorAsync(bytes("prefix"));
      case "contents" ->
          completedFuture(
              ((Mirror) on)
                  .snapshot().values().stream()
                      .collect(
                          Collectors.toMap(
                              entry -> entry.key().toString(), entry -> entry.value().toString())));
      case "session" -> completedFuture(((Scope) on).session(millis("ttl_ms")));
      case "lock" -> client().lockAsync(text("name"), lockOptions());
      case "lock_key" -> client().lockKeyAsync(bytes("key"), lockOptions());
      case "campaign" -> client().campaignAsync(text("key"), bytes("value"), lockOptions());
      case "lost" -> completedFuture(((Lease) on).isLost());
      case "proclaim" -> ((Leadership) on).proclaimAsync(bytes("value"));
      case "observe" -> completedFuture(client().observe(text("key")));
      case "watch_pool" -> completedFuture(client().watchPool(text("pool")));
      case "join" -> join();
      case "owned" ->
          completedFuture(
              LOADED.get((Member) on).tokens.entrySet().stream()
                  .map(owned -> new long[] {owned.getKey(), owned.getValue()})
                  .toList());
      default -> throw new IllegalArgumentException("unknown operation: " + request);
    };
  }

  private Object encode(Object result) {
    if (request.has("as")) {
      HANDLES.put(text("as"), result);
      if (result instanceof PoolLock lock) {
        return lock.token();
      }
      return result instanceof KeyLock lock ? lock.token() : null;
    } else if (result instanceof Optional<?> optional) {
      return optional.map(this::encode).orElse(null);
    } else if (result instanceof List<?> list) {
      return list.stream().map(this::encode).toList();
    } else if (result instanceof Result done) {
      return encode(done.entry());
    } else if (result instanceof Pool pool) {
      return pool.members().size();
    } else if (result instanceof Leader leader) {
      return Map.of("value", leader.value().toString(), "token", leader.token());
    } else if (result instanceof Change change) {
      Entry entry = change.entry();
      String cursor = ((Watch) on).cursor().toString();
      return Map.of(
          "key",
          entry.key().toString(),
          "value",
          entry.value().toString(),
          "deleted",
          change.deleted(),
          "cursor",
          cursor);
    } else if (result instanceof Entry entry) {
      Map<String, Object> fields =
          new HashMap<>(Map.of("key", entry.key().toString(), "value", entry.value().toString()));
      fields.put("ttl_ms", entry.ttl().map(Duration::toMillis).orElse(null));
      return fields;
    }
    return result;
  }

  private static Map<String, String> describe(Throwable error) {
    if (error instanceof RefusedException refused) {
      return Map.of("kind", "refused", "reason", refused.reason(), "message", error.toString());
    }
    Map<Class<?>, String> kinds =
        Map.of(
            UnavailableException.class, "unavailable",
            OutcomeUnknownException.class, "unknown",
            LockTimeoutException.class, "timeout",
            ClosedException.class, "closed",
            CancellationException.class, "cancelled");
    return Map.of(
        "kind", kinds.getOrDefault(error.getClass(), "other"), "message", error.toString());
  }

  private Client connect() {
    if (!request.has("gateways")) {
      return Client.builder().timeout(millis("timeout_ms")).build();
    }
    Client.Builder builder =
        Client.builder()
            .gateways(
                request.getAsJsonArray("gateways").asList().stream()
                    .map(JsonElement::getAsString)
                    .toList())
            .tokenFile(Path.of(text("token_file")))
            .timeout(millis("timeout_ms"))
            .fence(text("fence"));
    if (request.has("attempt_timeout_ms")) {
      builder = builder.attemptTimeout(millis("attempt_timeout_ms"));
    }
    return (request.has("ca_file") ? builder.ca(Path.of(text("ca_file"))) : builder).build();
  }

  private CompletableFuture<Member> join() {
    var loaded = new Loaded();
    MemberOptions options =
        MemberOptions.pool(text("pool"), request.get("shards").getAsInt())
            .withTimeout(millis("ttl_ms"));
    return client()
        .joinAsync(options, loaded)
        .thenApply(
            member -> {
              LOADED.put(member, loaded);
              return member;
            });
  }

  private Operation put() {
    Operation put =
        request.has("keep_ttl")
            ? Operation.update(text("key"), text("value"))
            : Operation.put(text("key"), text("value"));
    put = request.has("ttl_ms") ? put.withTtl(millis("ttl_ms")) : put;
    return request.has("if_absent") ? put.ifAbsent() : put;
  }

  private static Operation operation(JsonElement element) {
    JsonObject one = element.getAsJsonObject();
    return one.has("put")
        ? new Adapter(one.getAsJsonObject("put")).put()
        : Operation.get(one.getAsJsonObject("get").get("key").getAsString());
  }

  private Query query() {
    Query query = Query.prefix(text("prefix")).from(text("start")).until(text("end"));
    query =
        request.has("page_size") ? query.withPageSize(request.get("page_size").getAsInt()) : query;
    return request.has("keys_only") ? query.keysOnly() : query;
  }

  private Selector selector() {
    Selector selector =
        request.has("key") ? Selector.key(text("key")) : Selector.prefix(text("prefix"));
    return request.has("after") ? selector.after(Cursor.parse(text("after"))) : selector;
  }

  private LockOptions lockOptions() {
    LockOptions options = LockOptions.defaults().withTtl(millis("ttl_ms"));
    return request.has("wait_ms") ? options.withMaxWait(millis("wait_ms")) : options;
  }

  private static CompletableFuture<Void> inThread(Runnable work) {
    return CompletableFuture.runAsync(work, task -> new Thread(task).start());
  }

  private Store store() {
    return (Store) on;
  }

  private Client client() {
    return (Client) on;
  }

  private String text(String field) {
    return request.has(field) ? request.get(field).getAsString() : "";
  }

  private Bytes bytes(String field) {
    return Bytes.of(text(field));
  }

  private Duration millis(String field) {
    return Duration.ofMillis(request.get(field).getAsLong());
  }
}
