import evenkeel.client.Client;
import evenkeel.client.Rebalance;
import java.time.Duration;

/** Uses the cluster, the CA and the token that the CLI's variables name. */
public final class Hits {
  public static void main(String[] args) {
    try (var client = Client.builder().timeout(Duration.ofMinutes(1)).build()) {
      long first = client.increment("hits", 1);
      long second = client.increment("hits", 1);
      Rebalance report = client.rebalance();
      if (second != first + 1 || !report.isCompleted()) {
        throw new AssertionError(first + ", " + second + ", " + report);
      }
    }
  }
}
