import evenkeel.client.Client;
import evenkeel.client.EvenkeelException;
import evenkeel.client.FencedException;
import evenkeel.client.Grant;
import evenkeel.client.Member;
import evenkeel.client.MemberOptions;
import evenkeel.client.ShardHandler;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;

/**
 * One of a fleet of monitors that share 3,000 deployments, one shard each: {@code Monitors NAME}.
 */
@SuppressWarnings("DefaultPackage") // It runs as a single file.
public final class Monitors implements ShardHandler {
  public static void main(String[] args) throws InterruptedException {
    String name = args[0];
    MemberOptions options =
        MemberOptions.pool("deployments", setting("DEPLOYMENTS", 3000))
            .withName(name)
            .withTimeout(Duration.ofSeconds(setting("TIMEOUT_SECONDS", 10)));
    // The first call also loads gRPC, which takes long on a machine that is short of CPU.
    try (Client client = Client.builder().timeout(Duration.ofMinutes(1)).build()) {
      // Closing the client leaves the pool, so the shards pass on at once.
      Runtime.getRuntime().addShutdownHook(new Thread(client::close));
      Member member = client.join(options, new Monitors());
      CompletableFuture<Void> stopped = member.whenStopped();
      while (!stopped.isDone()) {
        List<Grant> owned = member.owned();
        // A real monitor would ask the deployment here. The shard may move meanwhile.
        Thread.sleep(100);
        if (!owned.isEmpty()) {
          report(owned.get(ThreadLocalRandom.current().nextInt(owned.size())), "up, says " + name);
        }
      }
      member.await();
    }
  }

  @Override
  public void load(Grant grant) {
    log("load", grant);
    try {
      // Reading the last status also shuts the previous owner out.
      grant.get(statusKey(grant));
    } catch (EvenkeelException e) {
      // An exception would hand the shard to another member.
      System.err.println(e);
    }
  }

  @Override
  public void unload(Grant grant) {
    log("unload", grant);
  }

  private static void report(Grant grant, String status) {
    try {
      grant.put(statusKey(grant), status);
    } catch (FencedException e) {
      log("fenced", grant);
    } catch (EvenkeelException e) {
      System.err.println(e);
    }
  }

  private static String statusKey(Grant grant) {
    return "deployments/" + grant.shard() + "/status";
  }

  private static void log(String event, Grant grant) {
    long nanos = Duration.between(Instant.EPOCH, Instant.now()).toNanos();
    System.out.println(nanos + " " + event + " " + grant.shard() + " " + grant.token());
  }

  private static int setting(String variable, int otherwise) {
    return Optional.ofNullable(System.getenv(variable)).map(Integer::parseInt).orElse(otherwise);
  }
}
