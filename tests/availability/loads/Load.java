import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.LockOptions;
import evenkeel.client.OutcomeUnknownException;
import evenkeel.client.Selector;
import evenkeel.client.Watch;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Makes the calls of the availability matrix through the Java client. The protocol is in ../README.md. */
@SuppressWarnings("DefaultPackage") // It is a program of one file.
public final class Load {
  private Load() {}

  public static void main(String[] arguments) throws IOException {
    var clients = new HashMap<String, Client>();
    var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      String[] words = line.split(" ", 6);
      String id = words[0];
      String op = words[1];
      String key = words[3];
      int number = Integer.parseInt(words[4]);
      if (op.equals("connect")) {
        clients.put(words[2], Client.builder().gateways(key.split(",", -1)).timeout(Duration.ofMillis(number)).build());
        respond(id, "ok");
        continue;
      }
      if (op.equals("puts")) {
        puts(clients.get(words[2]), id, key, number, Integer.parseInt(words[5]));
        continue;
      }
      String success = op.equals("lock") ? "lost" : "ok";
      var _ =
          perform(clients.get(words[2]), id, op, key, number)
              .whenComplete((result, error) -> respond(id, error == null ? success : describe(error)));
    }
    Runtime.getRuntime().halt(0);
  }

  private static CompletableFuture<?> perform(Client client, String id, String op, String key, int number) {
    return switch (op) {
      case "get" -> client.getAsync(key);
      case "put" -> client.putAsync(Bytes.of(key), Bytes.of(new byte[number]));
      case "increment" -> client.incrementAsync(key, 1);
      case "abandon" -> client.putAsync(key, "abandoned").orTimeout(number, TimeUnit.MILLISECONDS);
      case "lock" -> inThread(() -> hold(client, id, key, Duration.ofMillis(number)));
      case "watch" -> inThread(() -> watch(client, id, key));
      default -> throw new IllegalArgumentException("there is no operation " + op);
    };
  }

  private static void puts(Client client, String id, String prefix, int size, int count) {
    var value = Bytes.of(new byte[size]);
    var tally = new Tally(id, count);
    for (int index = 0; index < count; index++) {
      var _ = client.putAsync(Bytes.of(prefix + index), value).whenComplete((result, error) -> tally.add(error));
    }
  }

  /** Responds once all puts of a group have ended. */
  private static final class Tally {
    private final String id;
    private final int count;
    private int ok;
    private int unknown;
    private int failed;
    private String example = "";

    Tally(String id, int count) {
      this.id = id;
      this.count = count;
    }

    synchronized void add(Throwable error) {
      if (error == null) {
        ok++;
      } else if (unwrap(error) instanceof OutcomeUnknownException) {
        unknown++;
      } else {
        failed++;
      }
      if (error != null && example.isEmpty()) {
        example = describe(error);
      }
      if (ok + unknown + failed == count) {
        respond(id, "ended " + ok + " " + unknown + " " + failed + " " + example);
      }
    }
  }

  private static CompletableFuture<Void> inThread(Runnable work) {
    return CompletableFuture.runAsync(work, task -> new Thread(task).start());
  }

  private static void hold(Client client, String id, String key, Duration ttl) {
    var lock = client.lockKey(key, LockOptions.defaults().withTtl(ttl));
    respond(id, "held");
    lock.whenLost().join();
  }

  private static void watch(Client client, String id, String key) {
    try (Watch watch = client.watch(Selector.key(key))) {
      respond(id, "open");
      while (true) {
        watch.next();
        respond(id, "change");
      }
    }
  }

  private static Throwable unwrap(Throwable error) {
    return error instanceof CompletionException ? error.getCause() : error;
  }

  private static String describe(Throwable error) {
    Throwable cause = unwrap(error);
    if (cause instanceof TimeoutException) {
      return "cancelled";
    }
    String outcome = cause instanceof OutcomeUnknownException ? "unknown " : "failed ";
    return outcome + cause.toString().replace('\n', ' ');
  }

  private static void respond(String id, String outcome) {
    System.out.println(id + " " + outcome);
  }
}
