package evenkeel.client;

import java.lang.ref.Reference;
import java.time.Duration;
import java.util.Collections;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.Predicate;

/**
 * A local copy of the records with a prefix, which follows their changes. It keeps its contents
 * through any outage. Once it is closed or the cluster refuses it, reads throw.
 */
public final class Mirror implements Handle {
  private final Loop loop;
  private final Replica replica;

  Mirror(Loop loop, Replica replica) {
    this.loop = loop;
    this.replica = replica;
  }

  public Optional<Entry> get(Bytes key) {
    return read(entries -> Optional.ofNullable(entries.get(key)));
  }

  public Optional<Entry> get(String key) {
    return get(Bytes.of(key));
  }

  public int size() {
    return read(Map::size);
  }

  /** A copy that does not change. */
  public NavigableMap<Bytes, Entry> snapshot() {
    return read(entries -> Collections.unmodifiableNavigableMap(new TreeMap<>(entries)));
  }

  /** Tests a condition now and after each change. Returns whether it came to hold in time. */
  public boolean await(Predicate<Mirror> condition, Duration timeout) {
    long deadline = Time.now() + Time.millis(timeout);
    try {
      for (long seen = replica.awaitChange(-1, deadline);
          !condition.test(this);
          seen = replica.awaitChange(seen, deadline)) {
        if (Time.now() >= deadline) {
          return false;
        }
      }
      return true;
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new CancelledException("the thread was interrupted");
    }
  }

  @Override
  public void close() {
    loop.close(replica);
  }

  @Override
  public CompletableFuture<Void> closeAsync() {
    return loop.closeAsync(replica);
  }

  private <T> T read(Function<NavigableMap<Bytes, Entry>, T> reader) {
    try {
      return replica.read(reader);
    } finally {
      Reference.reachabilityFence(this);
    }
  }
}
