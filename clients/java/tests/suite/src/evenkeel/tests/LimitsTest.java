package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import evenkeel.client.Client;
import evenkeel.client.Feed;
import evenkeel.client.Leader;
import evenkeel.client.OverloadedException;
import evenkeel.client.Selector;
import evenkeel.client.Watch;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Feeds that cannot be opened. */
class LimitsTest {
  private static final Duration TIMEOUT = Duration.ofSeconds(3);

  @Test
  void theFirstReadReportsTheRefusal() throws Exception {
    try (Cluster cluster = Cluster.start(1, 1, false, "limits.watchers_max = 1");
        Client holder = cluster.client().build();
        Client client = cluster.client().timeout(TIMEOUT).build()) {
      Watch held = holder.watch("");
      holder.put("key", "v");
      held.next();
      for (Feed<?> feed :
          List.of(
              client.observe("election"),
              client.watchPool("pool"),
              client.watch(Selector.prefix("").after(held.cursor())))) {
        assertEquals(
            "TOO_MANY_WATCHERS", assertThrows(OverloadedException.class, feed::next).reason());
      }
      held.close();
    }
  }

  @Test
  void anObserverThatOpensInAnOutageOutlastsIt() throws Exception {
    Cluster cluster = Cluster.shared();
    try (var proxy = new Proxy(cluster);
        Client client = cluster.client().gateways(proxy.address()).timeout(TIMEOUT).build()) {
      proxy.dropResponses(true);
      Feed<Optional<Leader>> leaders = client.observe("outage");
      assertEquals(Optional.empty(), leaders.poll(TIMEOUT.multipliedBy(2)));
      proxy.dropResponses(false);
      assertEquals(Optional.empty(), leaders.next());
    }
  }
}
